import Monitoring
import Safety
import ShardRuntime
import Wire

/// Refused commands are logged at `debug`; see `Shard+RefusalLog`.
extension LoggedRequest {
    /// What the log says of a command, if it is refused.
    init(_ arguments: RESPArguments, of principal: String, lookup: CommandLookup) {
        self.init(principal: principal)
        guard let metadata = lookup.find(arguments[0]),
            metadata.acceptsArgumentCount(arguments.count)
        else { return }
        method = Self.printable(Array(arguments[0])).uppercased()
        let key = Int(metadata.firstKey)
        if key > 0, key < arguments.count { path = Self.printable(Array(arguments[key])) }
    }

    func log(ifRefusedBy reply: RawSpan, for connection: Connection, on shard: inout Shard) {
        guard reply.first == UInt8(ascii: "-"),
            let (code, reason) = RESPText.parseError(Array(reply.extracting(first: 1024))),
            ["NOPERM", "DENIED", "OOM"].contains(code)
        else { return }
        shard.logRefusal(
            self, on: connection, status: code, reason: LoggedRequest.printable(reason))
    }
}

extension LoggedRequests {
    /// nil: the ticket belongs to replies that only waited for the disk.
    @inline(never)
    func command(of connection: Connection, ticket: UInt64) -> LoggedRequest? {
        guard let all = byConnection[connection.number] else { return nil }
        return all.first { $0.ticket == ticket } ?? (isOpen ? all.last : nil)
    }
}
