import Wire

/// Which members of a `Roster` one client knows. Records may be written twice, be conflated or be
/// listed again, but the client hears of each arrival and departure once.
final class RosterView {
    private enum Mark {
        case unknown, known
        /// The members are listed again, and this one has not appeared yet.
        case unconfirmed
    }

    private static let ownBytes = 192

    let me: Member
    private let channel: ChannelName
    private let rosters: Rosters
    private let roster: Roster
    /// One byte for each seat. The client's own member stays unknown.
    private var marks: [Mark] = []
    private var hasMe = false
    private var isJoining = true

    init(of channel: ChannelName, in rosters: Rosters, me: Member) {
        self.me = me
        self.channel = channel
        self.rosters = rosters
        roster = rosters.all[channel] ?? Roster()
        rosters.all[channel] = roster
        roster.viewCount += 1
        roster.joiningCount += 1
    }

    deinit {
        for seat in others { roster.release(seat) }
        if isJoining { roster.joiningCount -= 1 }
        roster.viewCount -= 1
        if roster.viewCount == 0 { rosters.all[channel] = nil }
    }

    /// Its own memory, and its part of the roster's.
    var byteCount: Int {
        let own = Self.ownBytes + me.id.count + me.info.bytes.count + marks.capacity
        let infoBytes = isJoining ? roster.infoBytes / roster.joiningCount : 0
        return own + roster.seatBytes / roster.viewCount + infoBytes
    }

    /// A second tab of a member always finds room.
    var hasRoom: Bool { hasMe || others.count < PusherLimits.members }

    /// True: the member is new.
    func add(_ id: [UInt8], _ info: JSONText) -> Bool {
        guard id != me.id else {
            hasMe = true
            return false
        }
        let known = knownSeat(of: id)
        let seat = known ?? roster.retain(id)
        while marks.count <= seat { marks.append(.unknown) }
        marks[seat] = .known
        if isJoining { roster.setInfo(info, of: seat) }
        return known == nil
    }

    /// True: the client knew the member. The client itself stays: its record comes back.
    func remove(_ id: [UInt8]) -> Bool {
        guard let seat = knownSeat(of: id) else { return false }
        marks[seat] = .unknown
        roster.release(seat)
        return true
    }

    func beginListing() {
        for seat in others { marks[seat] = .unconfirmed }
    }

    /// Removes and returns the members that the listing did not have.
    func endListing() -> [[UInt8]] {
        let gone = others.filter { marks[$0] == .unconfirmed }.map { roster.seats[$0].id }
        return gone.sorted { $0.lexicographicallyPrecedes($1) }.filter { remove($0) }
    }

    /// The data of `subscription_succeeded`.
    func takeList() -> JSONText {
        var all = others.map { (name: roster.seats[$0].id, value: roster.infos[$0] ?? .null) }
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

    /// The seats of the members that the client knows.
    private var others: [Int] { marks.indices.filter { marks[$0] != .unknown } }

    private func knownSeat(of id: [UInt8]) -> Int? {
        guard let seat = roster.seatOfID[id], seat < marks.count else { return nil }
        return marks[seat] == .unknown ? nil : seat
    }
}
