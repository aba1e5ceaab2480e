import Keyspace

/// What a member reports about its own health. The others do not wait for one that `isUnhealthy`.
public enum Health: UInt8, Sendable {
    case well
    /// The member is slow to apply the others' changes.
    case behind
    case diskFull, clock
    /// The member has left a request for the write lease unanswered.
    case overdue
    /// The member was out of the receiver's reach, and may lack the changes from that time.
    case catchingUp

    public var isUnhealthy: Bool { self != .well && self != .behind && self != .catchingUp }
}

/// One member's part of an admin's list of connections, activity or problems.
public struct ConnectionRows: Equatable, Sendable {
    /// How many connections are open, or how many were closed. `text` may list fewer.
    public var count: Int
    /// JSON objects. Each is followed by a comma, or by a newline in a list of activity.
    public var text: [UInt8]

    public init(count: Int = 0, text: [UInt8] = []) {
        self.count = count
        self.text = text
    }

    public static func + (one: Self, other: Self) -> Self {
        Self(count: one.count + other.count, text: one.text + other.text)
    }
}

/// A short live message from one member to another. It may be lost, so the asking side repeats it.
public enum PeerMessage: Equatable, Sendable {
    /// The sender wants to be the write leader.
    case requestLease(LeaseRequest)
    case grant(LeaseGrant)
    /// The sender wants the receiver's grant to last longer.
    case renew(LeaseRequest)
    case renewed(ticket: UInt64, requestedMs: Int64)
    /// Sent with each heartbeat.
    case health(Health, ClusterClock.Reading, Ballot)
    /// Asks for a `receipt` for the sender's chain up to this mark.
    case check(Mark)
    /// The sender has applied the receiver's chain up to this mark. For `bypass`, see `Promises`.
    case receipt(Mark, bypass: UInt64)
    /// The sender is shutting down. Peers need not wait for it.
    case farewell
    /// Asks the receiver for an `end`: a position in its chain that covers all its acknowledged
    /// writes. With `isPrompt`, the receiver names the present end of its chain without waiting for
    /// its shards.
    case requestEnd(id: UInt64, isPrompt: Bool = false)
    case end(id: UInt64, Mark)
    /// Precedes `end`: the sender has applied the strong log up to this sequence.
    case applied(id: UInt64, sequence: UInt64)
    /// How many subscribers does a key have on the receiver?
    case requestSubscribers(id: UInt64, table: [UInt8], key: [UInt8])
    case subscribers(id: UInt64, UInt32)
    /// The sender has a gap in the receiver's chain, and asks for the changes after this mark.
    case resend(after: Mark)
    /// The sender has waited since this sequence to append to the strong log. See `AppendOrder`.
    case awaitsTurn(since: UInt64)
    /// The sender has the strong log on its disk up to here.
    case synced(sequence: UInt64)
    /// Sent with each heartbeat.
    case strongLog(LogReport)
    /// Tells the receiver to regroup: these members start again with empty NATS servers, under this
    /// cluster id.
    case regroup(Membership, clusterID: String)
    /// Asks whether the receiver has these versions of records, or newer ones, on its disk. It
    /// replies with `hasVersions` if so, and otherwise not at all. `map` is the number of the
    /// sender's map, or 0.
    case requestVersions(id: UInt64, [Entry], map: UInt64 = 0)
    case hasVersions(id: UInt64)
    /// Asks an admin's question about clients. The receiver answers with `connections`.
    case requestClients(id: UInt64, AdminQuestion)
    /// The receiver lists its problems, and answers with `connections`.
    case requestProblems(id: UInt64)
    /// The sender's problems, as JSON objects with commas between them.
    case problems(String)
    case connections(id: UInt64, ConnectionRows)
    /// Says that the sender can work with a map. It includes the sender's `Report` once there is
    /// one.
    case mapStatus(zone: String, Report?)
    /// Messages about the leases of groups, under the map with this number.
    case groups(map: UInt64, [GroupMessage])
    /// Asks for a relay, because the receiver has changes of a silent member that the sender lacks.
    case requestRelay
    /// Sent with each heartbeat. It has the sender's counts of published messages, and those of the
    /// members that the sender, as a witness, has chosen to stop serving (see `ServingRule`).
    case serving(ServingRule.Report, [MessageGaps.SenderCounts])

    /// Whether the message refers to the end of the sender's chain. The receiver can act on it only
    /// when its cursor is there, so the host calls `Replica.sendUnsentChanges` first.
    public var namesOwnMark: Bool {
        switch self {
        case .grant, .check, .end, .requestVersions: true
        case .groups(_, let messages): messages.contains { $0.message.namesOwnMark }
        default: false
        }
    }

    private static let groupsKind: UInt8 = 40

    public func packed(from sender: Origin) -> [UInt8] {
        var packer = Packer()
        packer.put(Batch.format)
        packer.put(sender)
        switch self {
        case .requestLease(let request):
            packer.put(UInt8(1))
            packer.put(request)
        case .grant(let grant):
            packer.put(UInt8(2))
            packer.put(grant)
        case .check(let mark):
            packer.put(UInt8(3))
            packer.put(mark)
        case .receipt(let mark, let bypass):
            packer.put(UInt8(4))
            packer.put(mark)
            packer.put(bypass)
        case .farewell: packer.put(UInt8(5))
        case .groups(let map, let messages):
            packer.put(Self.groupsKind)
            packer.put(map)
            packer.put(UInt32(messages.count))
            for one in messages {
                packer.put(one.group)
                packer.put(one.message.packed(from: sender))
            }
        case .requestRelay: packer.put(UInt8(41))
        case .applied(let id, let sequence):
            packer.put(kind: 70, id: id)
            packer.put(sequence)
        case .serving(let report, let senderCounts): packer.put(serving: report, senderCounts)
        case .requestEnd(let id, let isPrompt):
            packer.put(kind: 6, id: id)
            if isPrompt { packer.put(true) }
        case .end(let id, let mark):
            packer.put(kind: 7, id: id)
            packer.put(mark)
        case .requestSubscribers(let id, let table, let key):
            packer.put(kind: 8, id: id)
            packer.put(table)
            packer.put(key)
        case .subscribers(let id, let count):
            packer.put(kind: 9, id: id)
            packer.put(count)
        case .resend(let mark):
            packer.put(UInt8(10))
            packer.put(mark)
        case .awaitsTurn(let sequence):
            packer.put(UInt8(11))
            packer.put(sequence)
        case .synced(let sequence):
            packer.put(UInt8(12))
            packer.put(sequence)
        case .strongLog(let report):
            packer.put(UInt8(81))
            report.pack(into: &packer)
        case .regroup(let membership, let clusterID):
            packer.put(UInt8(13))
            packer.put(membership.packed)
            packer.put(clusterID)
        case .requestVersions(let id, let versions, let map):
            packer.put(kind: 14, id: id)
            packer.put(versions)
            if map > 0 { packer.put(map) }
        case .hasVersions(let id):
            packer.put(kind: 15, id: id)
        case .renew(let request):
            packer.put(UInt8(16))
            packer.put(request)
        case .renewed(let ticket, let requestedMs):
            packer.put(UInt8(17))
            packer.put(ticket)
            packer.put(requestedMs)
        case .health(let health, let clocks, let ballot):
            packer.put(health: health, clocks: clocks, ballot: ballot)
        case .requestClients(let id, let question):
            packer.put(kind: 19, id: id)
            packer.put(question)
        case .requestProblems(let id):
            packer.put(kind: 50, id: id)
        case .problems(let rows):
            packer.put(UInt8(60))
            packer.put(rows)
        case .connections(let id, let rows):
            packer.put(kind: 20, id: id)
            packer.put(UInt32(clamping: rows.count))
            packer.put(rows.text)
        case .mapStatus(let zone, let report):
            packer.put(UInt8(30))
            packer.put(zone)
            report?.pack(into: &packer)
        }
        return packer.bytes
    }

    /// Decodes a message. nil: the bytes are not a message that this version understands.
    public static func unpack(_ bytes: [UInt8]) -> (sender: Origin, message: PeerMessage)? {
        var from = Unpacker(bytes)
        guard from.read(UInt8.self) == Batch.format else { return nil }
        let sender = from.read(Origin.self)
        let message: PeerMessage
        switch from.read(UInt8.self) {
        case 1: message = .requestLease(from.readLeaseRequest())
        case 2: message = .grant(from.readLeaseGrant())
        case 3: message = .check(from.readMark())
        case 4: message = .receipt(from.readMark(), bypass: from.read(UInt64.self))
        case 5: message = .farewell
        case groupsKind:
            let map = from.read(UInt64.self)
            var messages: [GroupMessage] = []
            for _ in 0..<from.readCount(bytesMin: 8) {
                let group = from.read(UInt8.self)
                let inner = from.readBytes()
                guard inner.dropFirst(2).first != groupsKind, let one = unpack(inner) else {
                    return nil
                }
                messages.append(GroupMessage(Int(group), one.message))
            }
            message = .groups(map: map, messages)
        case 41: message = .requestRelay
        case 70: message = .applied(id: from.read(UInt64.self), sequence: from.read(UInt64.self))
        case 80: message = .serving(from.readServingReport(), from.readAllSenderCounts())
        case 81: message = .strongLog(LogReport(from: &from))
        case 6: message = .requestEnd(id: from.read(UInt64.self), isPrompt: from.remainingBytes > 0)
        case 7: message = .end(id: from.read(UInt64.self), from.readMark())
        case 8:
            message = .requestSubscribers(
                id: from.read(UInt64.self), table: from.readBytes(), key: from.readBytes())
        case 9: message = .subscribers(id: from.read(UInt64.self), from.read(UInt32.self))
        case 10: message = .resend(after: from.readMark())
        case 11: message = .awaitsTurn(since: from.read(UInt64.self))
        case 12: message = .synced(sequence: from.read(UInt64.self))
        case 13:
            guard let membership = Membership(packed: from.readBytes()) else { return nil }
            message = .regroup(membership, clusterID: from.readText())
        case 14:
            message = .requestVersions(
                id: from.read(UInt64.self), from.readEntries(),
                map: from.remainingBytes > 0 ? from.read(UInt64.self) : 0)
        case 15: message = .hasVersions(id: from.read(UInt64.self))
        case 16: message = .renew(from.readLeaseRequest())
        case 17:
            message = .renewed(ticket: from.read(UInt64.self), requestedMs: from.read(Int64.self))
        case 18:
            message = .health(
                Health(rawValue: from.read(UInt8.self)) ?? .behind,
                .init(
                    systemMs: from.read(Int64.self), usedMs: from.read(Int64.self),
                    stampMs: from.read(Int64.self)), from.readBallot())
        case 19:
            let id = from.read(UInt64.self)
            guard let question = from.readAdminQuestion() else { return nil }
            message = .requestClients(id: id, question)
        case 50: message = .requestProblems(id: from.read(UInt64.self))
        case 60: message = .problems(from.readText())
        case 20:
            message = .connections(
                id: from.read(UInt64.self),
                ConnectionRows(count: Int(from.read(UInt32.self)), text: from.readBytes()))
        case 30:
            message = .mapStatus(
                zone: from.readText(), from.remainingBytes > 0 ? Report(from: &from) : nil)
        default: return nil
        }
        return from.isValid ? (sender, message) : nil
    }
}

extension Packer {
    /// Begins a request or its reply.
    fileprivate mutating func put(kind: UInt8, id: UInt64) {
        put(kind)
        put(id)
    }

    fileprivate mutating func put(
        serving report: ServingRule.Report, _ senderCounts: [MessageGaps.SenderCounts]
    ) {
        put(UInt8(80))
        put(report)
        put(UInt32(senderCounts.count))
        for senderCounts in senderCounts { put(senderCounts) }
    }

    fileprivate mutating func put(health: Health, clocks: ClusterClock.Reading, ballot: Ballot) {
        put(UInt8(18))
        put(health.rawValue)
        for time in [clocks.systemMs, clocks.usedMs, clocks.stampMs] { put(time) }
        put(ballot.isReady)
        put(ballot.choice)
        put(ballot.reachableCount)
        put(ballot.givenUp.sorted())
    }

    fileprivate mutating func put(_ request: LeaseRequest) {
        put(request.ticket)
        put(request.without)
        for time in [request.sentMs, request.leaseMs, request.stampMs] { put(time) }
    }

    fileprivate mutating func put(_ grant: LeaseGrant) {
        put(grant.ticket)
        put(UInt32(grant.marks.count))
        for (origin, mark) in grant.marks {
            put(origin)
            put(mark)
        }
        put(grant.requestedMs)
        put(grant.afterMs)
        put(grant.bypass)
    }
}

extension Unpacker {
    fileprivate mutating func readAllSenderCounts() -> [MessageGaps.SenderCounts] {
        (0..<readCount(bytesMin: 34)).compactMap { _ in readSenderCounts() }
    }

    fileprivate mutating func readBallot() -> Ballot {
        var ballot = Ballot(
            isReady: readFlag(), choice: read(Origin.self), reachableCount: read(UInt8.self))
        ballot.givenUp = Set(readBytes())
        return ballot
    }

    fileprivate mutating func readLeaseRequest() -> LeaseRequest {
        var request = LeaseRequest(ticket: read(UInt64.self))
        request.without = readBytes()
        request.sentMs = read(Int64.self)
        request.leaseMs = read(Int64.self)
        request.stampMs = read(Int64.self)
        return request
    }

    fileprivate mutating func readLeaseGrant() -> LeaseGrant {
        var grant = LeaseGrant(ticket: read(UInt64.self), marks: [:])
        for _ in 0..<readCount(bytesMin: 13) {
            let origin = read(Origin.self)
            grant.marks[origin] = readMark()
        }
        grant.requestedMs = read(Int64.self)
        grant.afterMs = read(Int64.self)
        grant.bypass = read(UInt64.self)
        return grant
    }
}
