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
    private var skipsCaller = false

    /// nil: the error has been written.
    public static func parse(_ arguments: RESPArguments, into out: inout RESPWriter)
        -> ClientFilter?
    {
        if arguments[1].equalsOption("unblock") { return parseUnblock(arguments, into: &out) }
        return arguments[1].equalsOption("kill")
            ? parseKill(arguments, into: &out) : parseList(arguments, into: &out)
    }

    private static func parseList(_ arguments: RESPArguments, into out: inout RESPWriter)
        -> ClientFilter?
    {
        let count = arguments.count
        var filter = ClientFilter()
        if count == 2 { return filter }
        if count == 4, arguments[2].equalsOption("type") {
            guard let kind = Self.parseClientType(arguments[3], into: &out) else { return nil }
            filter.kind = kind
            return filter
        }
        guard count > 3, arguments[2].equalsOption("id") else {
            out.writeError("ERR syntax error")
            return nil
        }
        var ids: [UInt64] = []
        for index in 3..<count {
            guard let id = RESPNumber.parseInteger(arguments[index]) else {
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

    private static func parseUnblock(_ arguments: RESPArguments, into out: inout RESPWriter)
        -> ClientFilter?
    {
        let count = arguments.count
        var filter = ClientFilter()
        filter.kills = true
        filter.unblocks = .timeout
        if count == 4, arguments[3].equalsOption("error") {
            filter.unblocks = .error
        } else if count > 4 || count == 4, !arguments[3].equalsOption("timeout") {
            out.writeError("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")
            return nil
        }
        guard let id = RESPNumber.parseInteger(arguments[2]) else {
            out.writeError("ERR value is not an integer or out of range")
            return nil
        }
        filter.ids = id > 0 ? [UInt64(id)] : []
        return filter
    }

    private static func parseKill(_ arguments: RESPArguments, into out: inout RESPWriter)
        -> ClientFilter?
    {
        let count = arguments.count
        var filter = ClientFilter()
        filter.kills = true
        if count == 3 {
            filter.isOldForm = true
            filter.address = Array(arguments[2])
            return filter
        }
        filter.skipsCaller = true
        for index in stride(from: 2, to: count, by: 2) {
            let option = arguments[index]
            guard index + 1 < count else {
                out.writeError("ERR syntax error")
                return nil
            }
            let value = arguments[index + 1]
            if option.equalsOption("id") {
                guard let id = RESPNumber.parseInteger(value), id > 0 else {
                    out.writeError("ERR client-id should be greater than 0")
                    return nil
                }
                filter.ids = [UInt64(id)]
            } else if option.equalsOption("type") {
                guard let kind = Self.parseClientType(value, into: &out) else { return nil }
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
                filter.skipsCaller = value.equalsOption("yes")
            } else {
                out.writeError("ERR syntax error")
                return nil
            }
        }
        return filter
    }

    private static func parseClientType(_ argument: RawSpan, into out: inout RESPWriter) -> Kind? {
        if argument.equalsOption("normal") { return .normal }
        if argument.equalsOption("pubsub") { return .pubsub }
        // No client has one of these types, but the filter is valid.
        for known: StaticString in ["master", "slave", "replica"] where argument.equalsOption(known)
        {
            return .other
        }
        out.writeError("ERR Unknown client type '", quoting: argument, tail: "'")
        return nil
    }

    /// Whether the filter selects a connection. `caller` is the id of the client that sent the
    /// command.
    public func matches(
        id: UInt64, address: String, local: String, user: [UInt8], isSubscribed: Bool,
        caller: UInt64
    ) -> Bool {
        if skipsCaller, id == caller { return false }
        if let ids, !ids.contains(id) { return false }
        if let wanted = self.address, wanted != Array(address.utf8) { return false }
        if let localAddress, localAddress != Array(local.utf8) { return false }
        if let wanted = self.user, wanted != (user.isEmpty ? Array("default".utf8) : user) {
            return false
        }
        return kind == nil || kind == (isSubscribed ? .pubsub : .normal)
    }

    /// Joins the parts of all shards.
    public func writeReply(merging parts: [[UInt8]], into out: inout RESPWriter) {
        guard kills else {
            return out.writeVerbatim("txt", String(decoding: parts.joined(), as: UTF8.self))
        }
        let killed = parts.reduce(0) { $0 + (RESPText.parseInteger($1) ?? 0) }
        guard isOldForm else { return out.writeInteger(killed) }
        if killed > 0 { out.writeOK() } else { out.writeError("ERR No such client") }
    }
}
