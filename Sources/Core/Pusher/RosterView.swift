import Wire

/// Which members of a `Roster` one client knows. Records may be written twice, be conflated or be
/// listed again, but the client learns of each arrival and departure once.
final class RosterView {
    private enum Mark {
        case unknown, known
        /// The members are listed again, and this one has not appeared yet.
        case unconfirmed
    }

    private static let ownBytes = 192

    let me: PresenceMember
    private let channel: ChannelName
    private let rosters: Rosters
    private let roster: Roster
    /// One byte for each slot. The client's own member stays unknown.
    private var marks: [Mark] = []
    private var hasMe = false
    private var isJoining = true

    init(of channel: ChannelName, in rosters: Rosters, me: PresenceMember) {
        self.me = me
        self.channel = channel
        self.rosters = rosters
        roster = rosters.all[channel] ?? Roster()
        rosters.all[channel] = roster
        roster.viewCount += 1
        roster.joiningCount += 1
    }

    deinit {
        for slot in others { roster.releaseMember(inSlot: slot) }
        if isJoining { roster.joiningCount -= 1 }
        roster.viewCount -= 1
        if roster.viewCount == 0 { rosters.all[channel] = nil }
    }

    /// Its own memory, and its part of the roster's.
    var byteCount: Int {
        let own = Self.ownBytes + me.id.count + me.info.bytes.count + marks.capacity
        let infoBytes = isJoining ? roster.infoBytes / roster.joiningCount : 0
        return own + roster.slotBytes / roster.viewCount + infoBytes
    }

    /// A second tab of a member always fits.
    var hasCapacity: Bool { hasMe || others.count < PusherLimits.members }

    /// True: the member is new.
    func addMember(_ id: [UInt8], info: JSONText) -> Bool {
        guard id != me.id else {
            hasMe = true
            return false
        }
        let known = knownSlot(of: id)
        let slot = known ?? roster.retainMember(id)
        while marks.count <= slot { marks.append(.unknown) }
        marks[slot] = .known
        if isJoining { roster.setInfo(info, of: slot) }
        return known == nil
    }

    /// True: the client knew the member. The client itself stays: its record comes back.
    func removeMember(_ id: [UInt8]) -> Bool {
        guard let slot = knownSlot(of: id) else { return false }
        marks[slot] = .unknown
        roster.releaseMember(inSlot: slot)
        return true
    }

    func beginResync() {
        for slot in others { marks[slot] = .unconfirmed }
    }

    /// Removes and returns the members that the listing did not have.
    func endResync() -> [[UInt8]] {
        let gone = others.filter { marks[$0] == .unconfirmed }.map { roster.slots[$0].id }
        return gone.sorted { $0.lexicographicallyPrecedes($1) }.filter { removeMember($0) }
    }

    /// The data of `subscription_succeeded`.
    func takeMemberList() -> JSONText {
        var all = others.map { (name: roster.slots[$0].id, value: roster.infos[$0] ?? .null) }
        all.append((me.id, me.info))
        all.sort { $0.name.lexicographicallyPrecedes($1.name) }
        if isJoining { roster.joiningCount -= 1 }
        isJoining = false
        let presence = JSONText([
            "ids": all.map { JSONText(string: $0.name) },
            "hash": JSONText(fields: all), "count": all.count,
        ])
        return JSONText(["presence": presence])
    }

    /// The slots of the members that the client knows.
    private var others: [Int] { marks.indices.filter { marks[$0] != .unknown } }

    private func knownSlot(of id: [UInt8]) -> Int? {
        guard let slot = roster.slotOfID[id], slot < marks.count else { return nil }
        return marks[slot] == .unknown ? nil : slot
    }
}
