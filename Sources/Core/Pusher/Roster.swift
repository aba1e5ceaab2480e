import Wire

/// A user on a presence channel.
struct PresenceMember: Equatable {
    let id: [UInt8]
    let info: JSONText

    init(_ id: [UInt8], _ info: JSONText) {
        self.id = id
        self.info = info
    }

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

/// The rosters of one shard's presence channels.
public final class Rosters {
    var all: [ChannelName: Roster] = [:]

    public init() {}
}

/// The members of a presence channel, once for all of a shard's clients. Each member has a slot, a
/// small number, for as long as any `RosterView` has the member.
final class Roster {
    struct Slot {
        var id: [UInt8] = []
        var viewCount = 0
    }

    /// The memory of a roster, and of a slot or a `user_info` besides its bytes.
    private static let ownBytes = 256
    private static let entryBytes = 112

    private(set) var slots: [Slot] = []
    private(set) var slotOfID: [[UInt8]: Int] = [:]
    private var freeSlots: [Int] = []
    private(set) var slotBytes = ownBytes
    /// The `user_info` of each slot. It is kept only while a client waits for its list.
    private(set) var infos: [Int: JSONText] = [:]
    private(set) var infoBytes = 0
    var viewCount = 0
    /// How many of the views wait for their list.
    var joiningCount = 0 {
        didSet { if joiningCount == 0 { (infos, infoBytes) = ([:], 0) } }
    }

    /// One more view has the member. Returns the slot.
    func retainMember(_ id: [UInt8]) -> Int {
        if let slot = slotOfID[id] {
            slots[slot].viewCount += 1
            return slot
        }
        let slot = freeSlots.popLast() ?? slots.count
        if slot == slots.count { slots.append(Slot()) }
        slots[slot] = Slot(id: id, viewCount: 1)
        slotOfID[id] = slot
        slotBytes += Self.entryBytes + id.count
        return slot
    }

    func releaseMember(inSlot slot: Int) {
        slots[slot].viewCount -= 1
        guard slots[slot].viewCount == 0 else { return }
        setInfo(nil, of: slot)
        slotBytes -= Self.entryBytes + slots[slot].id.count
        slotOfID[slots[slot].id] = nil
        slots[slot] = Slot()
        freeSlots.append(slot)
    }

    func setInfo(_ info: JSONText?, of slot: Int) {
        if let old = infos[slot] { infoBytes -= Self.entryBytes + old.bytes.count }
        if let info { infoBytes += Self.entryBytes + info.bytes.count }
        infos[slot] = info
    }
}
