import Safety
public import Wire

/// Selects the connections for CLIENT LIST, CLIENT KILL or CLIENT UNBLOCK.
public struct ClientFilter: Sendable {
    private enum Kind { case normal, pubsub, other }

    public private(set) var kills = false
    /// Set for CLIENT UNBLOCK: the selected clients are unblocked instead of disconnected.
    public private(set) var unblocks: Unblocking? = nil
    /// The old form `CLIENT KILL address`, which has a different reply.
    private var isOldForm = false
    private var ids: [UInt64]?
    private var kind: Kind?
    private var address: [UInt8]?
    private var localAddress: [UInt8]?
    private var user: [UInt8]?
    private var sparesCaller = false

    /// nil: the error has been written.
    public static func read(_ words: RESPArguments, into out: inout RESPWriter) -> ClientFilter? {
        if words[1].equalsOption("unblock") { return unblock(words, into: &out) }
        return words[1].equalsOption("kill") ? kill(words, into: &out) : list(words, into: &out)
    }

    private static func list(_ words: RESPArguments, into out: inout RESPWriter) -> ClientFilter? {
        let count = words.count
        var filter = ClientFilter()
        if count == 2 { return filter }
        if count == 4, words[2].equalsOption("type") {
            guard let kind = Self.kind(words[3], into: &out) else { return nil }
            filter.kind = kind
            return filter
        }
        guard count > 3, words[2].equalsOption("id") else {
            out.writeError("ERR syntax error")
            return nil
        }
        var ids: [UInt64] = []
        for place in 3..<count {
            guard let id = RESPNumber.parseInteger(words[place]) else {
                out.writeError("ERR Invalid client ID")
                return nil
            }
            if id > 0 { ids.append(UInt64(id)) }
        }
        filter.ids = ids
        return filter
    }

    /// The reply to a client that is unblocked.
    public enum Unblocking: Sendable { case timeout, error }

    private static func unblock(_ words: RESPArguments, into out: inout RESPWriter) -> ClientFilter?
    {
        let count = words.count
        var filter = ClientFilter()
        filter.kills = true
        filter.unblocks = .timeout
        if count == 4, words[3].equalsOption("error") {
            filter.unblocks = .error
        } else if count > 4 || count == 4, !words[3].equalsOption("timeout") {
            out.writeError("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")
            return nil
        }
        guard let id = RESPNumber.parseInteger(words[2]) else {
            out.writeError("ERR value is not an integer or out of range")
            return nil
        }
        filter.ids = id > 0 ? [UInt64(id)] : []
        return filter
    }

    private static func kill(_ words: RESPArguments, into out: inout RESPWriter) -> ClientFilter? {
        let count = words.count
        var filter = ClientFilter()
        filter.kills = true
        if count == 3 {
            filter.isOldForm = true
            filter.address = Array(words[2])
            return filter
        }
        filter.sparesCaller = true
        for place in stride(from: 2, to: count, by: 2) {
            let option = words[place]
            guard place + 1 < count else {
                out.writeError("ERR syntax error")
                return nil
            }
            let value = words[place + 1]
            if option.equalsOption("id") {
                guard let id = RESPNumber.parseInteger(value), id > 0 else {
                    out.writeError("ERR client-id should be greater than 0")
                    return nil
                }
                filter.ids = [UInt64(id)]
            } else if option.equalsOption("type") {
                guard let kind = Self.kind(value, into: &out) else { return nil }
                filter.kind = kind
            } else if option.equalsOption("addr") {
                filter.address = Array(value)
            } else if option.equalsOption("laddr") {
                filter.localAddress = Array(value)
            } else if option.equalsOption("user") {
                filter.user = Array(value)
            } else if option.equalsOption("skipme"),
                value.equalsOption("yes") || value.equalsOption("no")
            {
                filter.sparesCaller = value.equalsOption("yes")
            } else {
                out.writeError("ERR syntax error")
                return nil
            }
        }
        return filter
    }

    private static func kind(_ word: RawSpan, into out: inout RESPWriter) -> Kind? {
        if word.equalsOption("normal") { return .normal }
        if word.equalsOption("pubsub") { return .pubsub }
        // No client has one of these types, but the filter is valid.
        for known: StaticString in ["master", "slave", "replica"] where word.equalsOption(known) {
            return .other
        }
        out.error("ERR Unknown client type '", word: word, "'")
        return nil
    }

    /// Whether the filter selects a connection. `caller` is the id of the client that sent the
    /// command.
    public func matches(
        id: UInt64, address: String, local: String, user: [UInt8], isSubscribed: Bool,
        caller: UInt64
    ) -> Bool {
        if sparesCaller, id == caller { return false }
        if let ids, !ids.contains(id) { return false }
        if let wanted = self.address, wanted != Array(address.utf8) { return false }
        if let localAddress, localAddress != Array(local.utf8) { return false }
        if let wanted = self.user, wanted != (user.isEmpty ? Array("default".utf8) : user) {
            return false
        }
        return kind == nil || kind == (isSubscribed ? .pubsub : .normal)
    }

    /// Joins the parts of all shards.
    public func reply(to parts: [[UInt8]], into out: inout RESPWriter) {
        guard kills else {
            return out.writeVerbatim("txt", String(decoding: parts.joined(), as: UTF8.self))
        }
        let killed = parts.reduce(0) { $0 + (RESPText.parseInteger($1) ?? 0) }
        guard isOldForm else { return out.writeInteger(killed) }
        if killed > 0 { out.writeOK() } else { out.writeError("ERR No such client") }
    }
}
