import Monitoring
import RedisCommands
import Safety
import ShardRuntime
import Wire

/// Logs refused commands at `debug`; see `Shard+RefusalLog`.
enum RefusedCommands {
    /// What the log says of a command, if it is refused.
    static func describe(_ arguments: RESPArguments, of principal: String, lookup: CommandLookup)
        -> LoggedRequest
    {
        var logged = LoggedRequest(principal: principal)
        guard let metadata = lookup.find(arguments[0]),
            metadata.acceptsArgumentCount(arguments.count)
        else { return logged }
        logged.method = LoggedRequest.printable(Array(arguments[0])).uppercased()
        let key = Int(metadata.firstKey)
        if key > 0, key < arguments.count {
            logged.path = LoggedRequest.printable(Array(arguments[key]))
        }
        return logged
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
        logged.log(ifRefusedBy: reply, for: connection, on: &shard)
    }
}

extension LoggedRequest {
    func log(ifRefusedBy reply: RawSpan, for connection: Connection, on shard: inout Shard) {
        guard reply.first == UInt8(ascii: "-"),
            let (code, reason) = RESPText.parseError(Array(reply.extracting(first: 1024))),
            ["NOPERM", "DENIED", "OOM"].contains(code)
        else { return }
        shard.logRefusal(
            self, on: connection, status: code, reason: LoggedRequest.printable(reason))
    }
}
