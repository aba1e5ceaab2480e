import RedisCommands
import Safety
import Wire

/// CLIENT LIST and CLIENT KILL, for the connections of all shards. Each shard lists or closes its
/// own.
extension Shard {
    /// Whether a CLIENT command involves the other shards, too.
    mutating func asksForClients(_ words: RESPWords) -> Bool {
        guard words.count > 1 else { return false }
        return words[1].isOption("list") || words[1].isOption("kill")
            || words[1].isOption("unblock")
    }

    /// CLIENT LIST and CLIENT KILL on a node with one shard.
    mutating func listOrKillClients(
        _ session: RESPSessionID, _ words: RESPWords, into out: inout RESPWriter
    ) {
        guard let filter = ClientFilter.read(words, into: &out) else { return }
        filter.reply(to: [clients(filter, caller: sessions[session].id)], into: &out)
    }

    /// This shard's part of the reply: its lines of CLIENT LIST, or how many clients it has closed.
    mutating func clients(_ filter: ClientFilter, caller: UInt64) -> [UInt8] {
        filter.kills
            ? RESPText.integer(killClients(filter, caller: caller))
            : Array(clientList(filter, caller: caller).utf8)
    }

    private mutating func clientList(_ filter: ClientFilter, caller: UInt64) -> String {
        var text = ""
        for place in 0..<resp.sessionConnections.count {
            let index = resp.sessionConnections[place]
            guard let session = transport.connection(index).resp,
                filter.matches(sessions[session], caller: caller)
            else { continue }
            text += clientLine(transport.connection(index), session) + "\n"
        }
        return text
    }

    private mutating func killClients(_ filter: ClientFilter, caller: UInt64) -> Int {
        var killed = 0
        for place in 0..<resp.sessionConnections.count {
            let connection = transport.connection(resp.sessionConnections[place])
            guard connection.state == .open, let session = connection.resp,
                filter.matches(sessions[session], caller: caller)
            else { continue }
            if let how = filter.unblocks {
                if unblock(connection, error: how == .error ? Self.unblocked : nil) { killed += 1 }
                continue
            }
            killed += 1
            if sessions[session].id == caller {
                // The client still gets the reply before its connection closes.
                connection.flags.insert(.closeAfterReply)
            } else {
                close(connection)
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
