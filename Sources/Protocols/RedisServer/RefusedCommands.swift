import Monitoring
import RedisCommands
import Safety
import ShardRuntime
import Wire

/// Logs refused commands at `debug`; see `Shard+RefusalLog`.
enum RefusedCommands {
    /// Runs a command as `dispatchCommand` does. Earlier replies are flushed first, so that the
    /// output holds only this command's.
    @inline(never)
    static func dispatchAndLogRefusal(
        _ connection: Connection, _ session: RESPSessionID, arguments: RESPArguments,
        on shard: inout Shard
    ) -> Bool {
        Sessions.flushReplies(connection, on: &shard)
        guard connection.state == .open else { return true }
        var logged = LoggedRequest(
            principal: shard.principalName(shard[.redis].sessions[session].context.caller))
        if let metadata = shard[.redis].lookup.find(arguments[0]),
            metadata.acceptsArgumentCount(arguments.count)
        {
            logged.method = LoggedRequest.printable(Array(arguments[0])).uppercased()
            let key = Int(metadata.firstKey)
            if key > 0, key < arguments.count {
                logged.path = LoggedRequest.printable(Array(arguments[key]))
            }
        }
        shard.rememberRequestForLog(logged, on: connection)
        let isHandled = Dispatch.dispatchCommand(
            connection, session, arguments: arguments, on: &shard)
        unsafe logIfRefused(
            logged, for: connection, reply: shard[.redis].out.written.bytes, on: &shard)
        shard.attachLoggedRequestToReply(on: connection)
        return isHandled
    }

    /// A ticket without a note belongs to replies that only waited for the disk.
    @inline(never)
    static func logRefusal(
        _ connection: Connection, ticket: UInt64, reply: RawSpan, on shard: inout Shard
    ) {
        guard let all = shard.metrics.loggedRequests.byConnection[connection.number],
            let logged = all.first(where: { $0.ticket == ticket })
                ?? (shard.metrics.loggedRequests.isOpen ? all.last : nil)
        else { return }
        logIfRefused(logged, for: connection, reply: reply, on: &shard)
    }

    static func logRefusal(
        _ connection: Connection, _ session: RESPSessionID, ofUnparsed error: StaticString,
        on shard: inout Shard
    ) {
        let logged = LoggedRequest(
            principal: shard.principalName(shard[.redis].sessions[session].context.caller))
        "-\(error)".withBytes { logIfRefused(logged, for: connection, reply: $0, on: &shard) }
    }

    private static func logIfRefused(
        _ logged: LoggedRequest, for connection: Connection, reply: RawSpan, on shard: inout Shard
    ) {
        guard reply.first == UInt8(ascii: "-"),
            let (code, reason) = RESPText.parseError(Array(reply.extracting(first: 1024))),
            ["NOPERM", "DENIED", "OOM"].contains(code)
        else { return }
        shard.logRefusal(
            logged, on: connection, status: code, reason: LoggedRequest.printable(reason))
    }
}
