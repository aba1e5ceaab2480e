import RedisCommands
import Safety
import ShardRuntime
import Wire

/// CLIENT LIST and CLIENT KILL, for the connections of all shards. Each shard lists or closes its
/// own.
enum ClientList {
    /// Whether a CLIENT command involves the other shards, too.
    static func involvesAllShards(_ arguments: RESPArguments) -> Bool {
        guard arguments.count > 1 else { return false }
        return arguments[1].equalsOption("list") || arguments[1].equalsOption("kill")
            || arguments[1].equalsOption("unblock")
    }

    /// CLIENT LIST and CLIENT KILL on a node with one shard.
    static func listOrKillClients(
        _ session: RESPSessionID, _ arguments: RESPArguments, into out: inout RESPWriter,
        on shard: inout Shard
    ) {
        guard let filter = ClientFilter.parse(arguments, into: &out) else { return }
        filter.writeReply(
            merging: [
                listOrKillOnThisShard(filter, caller: shard[.redis].sessions[session].id, on: &shard)
            ], into: &out)
    }

    /// This shard's part of the reply: its lines of CLIENT LIST, or how many clients it has closed.
    static func listOrKillOnThisShard(_ filter: ClientFilter, caller: UInt64, on shard: inout Shard)
        -> [UInt8]
    {
        filter.kills
            ? RESPText.integer(killClients(filter, caller: caller, on: &shard))
            : Array(listClients(filter, caller: caller, on: &shard).utf8)
    }

    private static func listClients(_ filter: ClientFilter, caller: UInt64, on shard: inout Shard)
        -> String
    {
        var text = ""
        for index in 0..<shard[.redis].sessionConnections.count {
            let connectionNumber = shard[.redis].sessionConnections[index]
            guard let session = shard.transport.connection(connectionNumber).resp,
                filter.matches(shard[.redis].sessions[session], caller: caller)
            else { continue }
            text +=
                ClientCommand.clientInfoLine(
                    shard.transport.connection(connectionNumber), session, on: &shard)
                + "\n"
        }
        return text
    }

    private static func killClients(_ filter: ClientFilter, caller: UInt64, on shard: inout Shard)
        -> Int
    {
        var killed = 0
        for index in 0..<shard[.redis].sessionConnections.count {
            let connection = shard.transport.connection(shard[.redis].sessionConnections[index])
            guard connection.state == .open, let session = connection.resp,
                filter.matches(shard[.redis].sessions[session], caller: caller)
            else { continue }
            if let how = filter.unblocks {
                if Blocking.unblockClient(
                    connection, error: how == .error ? Blocking.unblockedError : nil, on: &shard)
                {
                    killed += 1
                }
                continue
            }
            killed += 1
            if shard[.redis].sessions[session].id == caller {
                // The client still gets the reply before its connection closes.
                connection.flags.insert(.closeAfterReply)
            } else {
                shard.close(connection)
            }
        }
        return killed
    }
}

extension ClientFilter {
    fileprivate func matches(_ session: borrowing RESPSession, caller: UInt64) -> Bool {
        matches(
            id: session.id, address: session.address, local: session.local,
            user: session.user, isSubscribed: session.isSubscribed, caller: caller)
    }
}
