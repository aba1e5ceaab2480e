/// A user on a presence channel.
struct Member: Equatable {
    let id: [UInt8]
    let info: JSONText

    init(_ id: [UInt8], _ info: JSONText) { (self.id, self.info) = (id, info) }

    /// Reads what a backend has signed. The id may be a string or a number.
    init?(_ text: [UInt8], idField: StaticString) {
        guard let id = JSONText.field(idField, of: text),
            id.string != nil || Int(String(decoding: id.bytes, as: UTF8.self)) != nil,
            (1...PusherLimits.userIDBytes).contains(id.text.count)
        else { return nil }
        self.init(id.text, JSONText.field("user_info", of: text) ?? .null)
    }

    /// The member's record, and the data of `member_added`.
    var value: JSONText { JSONText(["user_id": JSONText(string: id), "user_info": info]) }
}

/// The members of a presence channel as one client knows them. Records may be written twice, be
/// conflated or be listed again, but the client hears of each arrival and departure once.
struct Roster {
    /// The memory of an entry besides its bytes.
    private static let entryBytes = 128

    let me: Member
    /// The other members. Their `user_info` is kept only until the client has got the list.
    private var others: [[UInt8]: JSONText] = [:]
    /// While the members are listed again: those that have not appeared yet.
    private var unconfirmed: Set<[UInt8]> = []
    private var hasMe = false
    private(set) var byteCount: Int

    init(me: Member) {
        self.me = me
        byteCount = Self.bytes(me.id, me.info)
    }

    /// A second tab of a member always finds room.
    var hasRoom: Bool { hasMe || others.count < PusherLimits.members }

    /// True: the member is new.
    mutating func add(_ id: [UInt8], _ info: JSONText) -> Bool {
        guard id != me.id else {
            hasMe = true
            return false
        }
        let isNew = !remove(id)
        others[id] = info
        byteCount += Self.bytes(id, info)
        return isNew
    }

    /// True: the client knew the member. The client itself stays: its record comes back.
    mutating func remove(_ id: [UInt8]) -> Bool {
        unconfirmed.remove(id)
        guard let info = others.removeValue(forKey: id) else { return false }
        byteCount -= Self.bytes(id, info)
        return true
    }

    mutating func beginListing() { unconfirmed = Set(others.keys) }

    /// Removes and returns the members that the listing did not have.
    mutating func endListing() -> [[UInt8]] {
        unconfirmed.sorted { $0.lexicographicallyPrecedes($1) }.filter { remove($0) }
    }

    /// The data of `subscription_succeeded`.
    mutating func takeList() -> JSONText {
        let all = (others.map { (name: $0.key, value: $0.value) } + [(me.id, me.info)])
            .sorted { $0.name.lexicographicallyPrecedes($1.name) }
        others = others.mapValues { _ in .null }
        byteCount = others.reduce(Self.bytes(me.id, me.info)) { $0 + Self.bytes($1.key, $1.value) }
        let presence = JSONText([
            "ids": JSONText(array: all.map { JSONText(string: $0.name) }),
            "hash": JSONText(fields: all), "count": JSONText(all.count),
        ])
        return JSONText(["presence": presence])
    }

    private static func bytes(_ id: [UInt8], _ info: JSONText) -> Int {
        entryBytes + id.count + info.bytes.count
    }
}
