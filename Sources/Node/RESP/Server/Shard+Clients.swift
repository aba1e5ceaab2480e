import Keyspace
import RedisCommands
import Wire

/// CLIENT LIST and CLIENT KILL, for the connections of all shards. Each shard lists or closes its
/// own.
extension Shard {
    /// Whether a CLIENT command involves the other shards, too.
    mutating func asksForClients(_ words: RESPWords) -> Bool {
        guard words.count > 1 else { return false }
        return unsafe words[1].isOption("list") || words[1].isOption("kill")
            || words[1].isOption("unblock")
    }

    /// CLIENT LIST and CLIENT KILL on a node with one shard.
    mutating func listOrKillClients(
        _ session: UnsafeMutablePointer<RESPSession>, _ words: RESPWords,
        into out: inout RESPWriter
    ) {
        guard let filter = ClientFilter.read(words, into: &out) else { return }
        unsafe filter.reply(to: [clients(filter, asker: session.pointee.id)], into: &out)
    }

    /// This shard's part of the reply: its lines of CLIENT LIST, or how many clients it has closed.
    mutating func clients(_ filter: ClientFilter, asker: UInt64) -> [UInt8] {
        filter.kills
            ? RESPText.integer(killClients(filter, asker: asker))
            : Array(clientList(filter, asker: asker).utf8)
    }

    private mutating func clientList(_ filter: ClientFilter, asker: UInt64) -> String {
        var text = ""
        for place in unsafe 0..<resp.pointee.sessions.count {
            let index = unsafe resp.pointee.sessions[place]
            guard let session = unsafe transport.line(index).resp,
                unsafe filter.matches(session, asker: asker)
            else { continue }
            text += unsafe clientLine(transport.line(index), session) + "\n"
        }
        return text
    }

    private mutating func killClients(_ filter: ClientFilter, asker: UInt64) -> Int {
        var killed = 0
        for place in unsafe 0..<resp.pointee.sessions.count {
            let line = unsafe transport.line(resp.pointee.sessions[place])
            guard line.state == .open, let session = unsafe line.resp,
                unsafe filter.matches(session, asker: asker)
            else { continue }
            if let how = filter.unblocks {
                if unblock(line, error: how == .error ? Self.unblocked : nil) { killed += 1 }
                continue
            }
            killed += 1
            if unsafe session.pointee.id == asker {
                // The client still gets the reply before its connection closes.
                line.flags.insert(.closeAfterReply)
            } else {
                close(line)
            }
        }
        return killed
    }
}

/// Selects the connections for CLIENT LIST, CLIENT KILL or CLIENT UNBLOCK.
struct ClientFilter {
    private enum Kind { case normal, pubsub, other }

    var kills = false
    /// Set for CLIENT UNBLOCK: the selected clients are unblocked instead of disconnected.
    var unblocks: Unblocking? = nil
    /// The old form `CLIENT KILL address`, which has a different reply.
    private var isOldForm = false
    private var ids: [UInt64]?
    private var kind: Kind?
    private var address: [UInt8]?
    private var localAddress: [UInt8]?
    private var user: [UInt8]?
    private var sparesAsker = false

    /// nil: the error has been written.
    static func read(_ words: RESPWords, into out: inout RESPWriter) -> ClientFilter? {
        if unsafe words[1].isOption("unblock") { return unblock(words, into: &out) }
        return unsafe words[1].isOption("kill") ? kill(words, into: &out) : list(words, into: &out)
    }

    private static func list(_ words: RESPWords, into out: inout RESPWriter) -> ClientFilter? {
        let count = words.count
        var filter = ClientFilter()
        if count == 2 { return filter }
        if count == 4, unsafe words[2].isOption("type") {
            guard let kind = unsafe Self.kind(words[3], into: &out) else { return nil }
            filter.kind = kind
            return filter
        }
        guard count > 3, unsafe words[2].isOption("id") else {
            out.error("ERR syntax error")
            return nil
        }
        var ids: [UInt64] = []
        for place in 3..<count {
            guard let id = unsafe RESPNumber.integer(words[place]) else {
                out.error("ERR Invalid client ID")
                return nil
            }
            if id > 0 { ids.append(UInt64(id)) }
        }
        filter.ids = ids
        return filter
    }

    /// The reply to a client that is unblocked.
    enum Unblocking { case timeout, error }

    private static func unblock(_ words: RESPWords, into out: inout RESPWriter) -> ClientFilter? {
        let count = words.count
        var filter = ClientFilter()
        filter.kills = true
        filter.unblocks = .timeout
        if count == 4, unsafe words[3].isOption("error") {
            filter.unblocks = .error
        } else if count > 4 || count == 4, unsafe !words[3].isOption("timeout") {
            out.error("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")
            return nil
        }
        guard let id = unsafe RESPNumber.integer(words[2]) else {
            out.error("ERR value is not an integer or out of range")
            return nil
        }
        filter.ids = id > 0 ? [UInt64(id)] : []
        return filter
    }

    private static func kill(_ words: RESPWords, into out: inout RESPWriter) -> ClientFilter? {
        let count = words.count
        var filter = ClientFilter()
        filter.kills = true
        if count == 3 {
            filter.isOldForm = true
            filter.address = unsafe Array(words[2])
            return filter
        }
        filter.sparesAsker = true
        for place in stride(from: 2, to: count, by: 2) {
            let option = unsafe words[place]
            guard place + 1 < count else {
                out.error("ERR syntax error")
                return nil
            }
            let value = unsafe words[place + 1]
            if unsafe option.isOption("id") {
                guard let id = unsafe RESPNumber.integer(value), id > 0 else {
                    out.error("ERR client-id should be greater than 0")
                    return nil
                }
                filter.ids = [UInt64(id)]
            } else if unsafe option.isOption("type") {
                guard let kind = unsafe Self.kind(value, into: &out) else { return nil }
                filter.kind = kind
            } else if unsafe option.isOption("addr") {
                filter.address = unsafe Array(value)
            } else if unsafe option.isOption("laddr") {
                filter.localAddress = unsafe Array(value)
            } else if unsafe option.isOption("user") {
                filter.user = unsafe Array(value)
            } else if unsafe option.isOption("skipme"),
                unsafe value.isOption("yes") || value.isOption("no")
            {
                filter.sparesAsker = unsafe value.isOption("yes")
            } else {
                out.error("ERR syntax error")
                return nil
            }
        }
        return filter
    }

    private static func kind(
        _ word: UnsafeRawBufferPointer, into out: inout RESPWriter
    ) -> Kind? {
        if unsafe word.isOption("normal") { return .normal }
        if unsafe word.isOption("pubsub") { return .pubsub }
        // No client has one of these types, but the filter is valid.
        for known: StaticString in ["master", "slave", "replica"]
        where unsafe word.isOption(known) {
            return .other
        }
        out.begin(error: "ERR Unknown client type '")
        unsafe out.addPrintable(word)
        out.add("'")
        out.endLine()
        return nil
    }

    /// Whether the filter selects a connection. `asker` is the id of the client that sent the
    /// command.
    func matches(_ session: UnsafeMutablePointer<RESPSession>, asker: UInt64) -> Bool {
        if sparesAsker, unsafe session.pointee.id == asker { return false }
        if let ids, unsafe !ids.contains(session.pointee.id) { return false }
        if let address, unsafe address != Array(session.pointee.address.utf8) { return false }
        if let localAddress, unsafe localAddress != Array(session.pointee.local.utf8) {
            return false
        }
        if let user {
            let own = unsafe session.pointee.user
            guard user == (own.isEmpty ? Array("default".utf8) : own) else { return false }
        }
        switch kind {
        case nil: return true
        case .normal: return unsafe !session.pointee.isSubscribed
        case .pubsub: return unsafe session.pointee.isSubscribed
        case .other: return false
        }
    }

    /// Joins the parts of all shards.
    func reply(to parts: [[UInt8]], into out: inout RESPWriter) {
        guard kills else {
            return out.verbatim("txt", String(decoding: parts.joined(), as: UTF8.self))
        }
        let killed = parts.reduce(0) { $0 + (RESPText.number($1) ?? 0) }
        guard isOldForm else { return out.integer(killed) }
        if killed > 0 { out.ok() } else { out.error("ERR No such client") }
    }
}
