import Monitoring
import ShardRuntime
import Wire

/// Counts error replies for INFO, on the shard of their connection.
enum ErrorCounting {
    /// More than the code and the reason of the node's own errors.
    private static var errorBytesMax: Int { 256 }
    /// Redis gives these errors before a command runs, and counts them as `rejected_calls`.
    private static let rejections: Set<String> = [
        "BUSY", "CLUSTERDOWN", "CROSSSLOT", "DENIED", "LOADING", "MISCONF", "MOVED", "NOAUTH",
        "NOPERM", "OOM", "TRYAGAIN",
    ]

    /// These go into the node's activity. Their reasons quote no argument.
    private static let refusals: Set<String> = ["DENIED", "NOAUTH", "NOPERM", "OOM", "WRONGPASS"]

    /// Counts a reply if it is an error. `command` is nil if the input was no known command.
    @inline(never)
    static func countError(
        _ reply: [UInt8], of command: RESPCommand?, for connection: Connection,
        on shard: inout Shard
    ) {
        guard RESPText.kind(of: reply) == .error,
            let (code, reason) = RESPText.parseError(Array(reply.prefix(errorBytesMax)))
        else { return }
        let metadata = command.map { shard[.redis].lookup.metadata(of: $0) }
        let isRejected =
            rejections.contains(code) || reason.starts(with: "wrong number of arg".utf8)
        shard.metrics.published.countError(of: metadata, isRejected: isRejected)
        // The node that has forwarded a command here records it.
        guard refusals.contains(code), shard.transport.flow(of: connection) == nil else { return }
        shard.chargeRefusal(to: connection)
        var event = shard.activityEvent(for: connection)
        event.request = command?.rawValue.uppercased()
        // A script may put a value into an error of its own.
        let isScript = ["EVAL", "FCALL"].contains { event.request?.hasPrefix($0) == true }
        shard.recordActivity(
            .refused, event: event,
            because: isScript ? code : "\(code) \(LoggedRequest.printable(reason))")
    }

    /// Counts the error that the present command has written, if there is one.
    @inline(never)
    static func countWrittenError(
        _ connection: Connection, of command: RESPCommand?, on shard: inout Shard
    ) {
        guard let reply = shard[.redis].out.takeError(bytesMax: errorBytesMax) else {
            return
        }
        countError(reply, of: command, for: connection, on: &shard)
    }
}
