import Safety

/// One message of the strong log: the records that result from a few operations. A proposal commits
/// if NATS stores it as the next message of the log's subject in the stream `S`.
public struct Proposal: Equatable, Sendable {
    /// The proposing node, its epoch, and the proposal's number in that epoch.
    public var id: ID
    /// The hash of the last proposal that the proposer had applied when it computed this one.
    public var predecessorHash: UInt64
    public var entries: [Entry]

    public struct ID: Equatable, Sendable {
        public var origin: Origin
        public var epoch: UInt32
        public var number: UInt64
    }
}

/// A snapshot of a `StrongGroup`'s records at one position of the log. A node needs one when the
/// messages that it lacks were trimmed.
public struct GroupCopy: Sendable {
    public var position: LogPosition
    public var entries: [Entry]
    /// The history of the log up to `position`.
    public var history = LogHistory()

    public init(position: LogPosition, entries: [Entry]) {
        self.position = position
        self.entries = entries
    }

    public var sequence: UInt64 { position.sequence }
}

/// The state to which a `StrongGroup` applies its log: the records, and the position of the last
/// applied message. The host implements this protocol.
public protocol GroupRecords {
    var position: LogPosition { get }
    /// Applies a message. Its records and its position must be journaled atomically.
    mutating func apply(_ proposal: Proposal, at position: LogPosition)
    mutating func replace(with copy: GroupCopy)
}

extension GroupRecords {
    public var sequence: UInt64 { position.sequence }
}

/// One node's part in the *strong log*, which makes strong tables linearizable. The nodes agree on
/// the result of each operation. Only then does a node apply the result and reply. The host calls
/// `submit` for each operation and `tick` once a turn, and executes the outputs.
///
/// NATS runs Raft, and this type uses its conditional append as a compare-and-swap. A node
/// *decides* operations, which means that it computes their results on its own records. It then
/// appends the results as a `Proposal`, on the condition that the log still ends at the last
/// message that it has applied. If another node was first, this node applies the other's message
/// and decides again. So any node may decide, and safety needs no leader among the nodes. One
/// proposal is in flight at a time. Operations that arrive meanwhile go into the next.
///
/// A read is an operation that changes no record. It is decided after it arrived, and answered once
/// its proposal is stored. So it sees every write that was acknowledged before it began.
///
/// After damage to its files, NATS may lose the end of the log and then store other messages under
/// the same sequences. So the members tell each other their `LogPosition`s. A node decides nothing
/// while a member is ahead of it, and applies a message only once it is sure that the message
/// belongs to the history that the members have.
public struct StrongGroup<Operation: Sendable, Reply: Sendable>: Sendable {
    public enum Outcome: Sendable {
        case completed(Reply)
        /// The operation may or may not have taken effect. The messages that would tell were
        /// trimmed.
        case unknown
    }

    /// The result of running some operations in order on the current records.
    public struct Decision: Sendable {
        public var entries: [Entry]
        public var replies: [Reply]

        public init(entries: [Entry], replies: [Reply]) {
            self.entries = entries
            self.replies = replies
        }
    }

    public enum Output: Sendable {
        case append(Proposal, expecting: UInt64)
        case read(after: UInt64)
        /// Asks any member for a `GroupCopy`, which the host passes to `applyCopy`.
        case requestCopy
        case reply(ticket: UInt64, Outcome)
    }

    private struct Waiting {
        var ticket: UInt64
        var operation: Operation
    }

    private struct InFlight {
        var proposal: Proposal
        var expected: UInt64
        var operations: [Waiting]
        var replies: [Reply]
        var firstSentMs: Int64
    }

    private struct Message {
        var proposal: Proposal
        var position: LogPosition
    }

    /// How many operations go into one proposal.
    public static var operationsMax: Int { 1024 }
    static var replyWaitMs: Int64 { 1000 }
    static var handoverWaitMs: Int64 { 20 }
    /// While NATS changes its leader, only proposals up to this size are repeated quickly. Larger
    /// ones would saturate the connection.
    static var handoverBytesMax: Int { 64 << 10 }

    private let origin: Origin
    private let epoch: UInt32
    private let flaw: Flaw?
    private var number: UInt64 = 0
    private var waiting: [Waiting] = []
    private var inFlight: InFlight?
    private var appendDueMs: Int64 = 0
    private var handoverUntilMs: Int64 = 0
    /// The highest sequence known to exist.
    public private(set) var known: UInt64 = 0
    private var readDueMs: Int64 = 0
    private var needsCopy = false
    /// The positions of members that are ahead of this node.
    private var ahead: [Origin: LogPosition] = [:]
    private var reachesMajority = false
    /// The next message, received but not yet applied. It waits until this node is sure that NATS
    /// has not stored it in place of a lost message. See `applyIfConfirmed`.
    private var unconfirmed: Message?
    /// NATS or a member has a different history than this node. From then on, this value neither
    /// proposes nor applies anything. `LogMonitor` starts the recovery.
    public private(set) var isForked = false

    public init(_ origin: Origin, epoch: UInt32, flaw: Flaw? = nil) {
        self.origin = origin
        self.epoch = epoch
        self.flaw = flaw
    }

    public mutating func submit(_ operation: Operation, ticket: UInt64) {
        waiting.append(Waiting(ticket: ticket, operation: operation))
    }

    /// When the proposal in flight was first sent; nil if there is none, or if another proposal is
    /// known to have been stored first.
    public var pendingSinceMs: Int64? {
        guard let inFlight, known <= inFlight.expected else { return nil }
        return inFlight.firstSentMs
    }

    /// Sends the proposal in flight again at the next tick.
    public mutating func scheduleAppendRetry(evenIfLarge: Bool) {
        if evenIfLarge || isProposalSmall { appendDueMs = 0 }
    }

    /// Call when NATS is about to change its leader. Appends get no reply during the change, so a
    /// small one is repeated more often for the next second.
    public mutating func expectEngineLeaderChange(at now: Int64) {
        handoverUntilMs = now + Self.replyWaitMs
        if isProposalSmall { appendDueMs = min(appendDueMs, now + Self.handoverWaitMs) }
    }

    private var isProposalSmall: Bool {
        let entries = inFlight?.proposal.entries ?? []
        return entries.reduce(0) { $0 + $1.size } <= Self.handoverBytesMax
    }

    // MARK: The members' positions

    /// Records the position of a member, or the one that this node had reached before it crashed.
    public mutating func recordPosition(
        _ position: LogPosition, of member: Origin, _ records: inout some GroupRecords
    ) -> [Output] {
        guard flaw != .sequenceTrusted else { return [] }
        // Only equal sequences can be compared. If the member is behind, it makes the comparison
        // itself when it reaches this node's position.
        if position.sequence == records.sequence, !position.matches(records.position) {
            isForked = true
        }
        guard position.sequence > max(records.sequence, ahead[member]?.sequence ?? 0) else {
            return []
        }
        ahead[member] = position
        recordKnownSequence(position.sequence)
        return applyIfConfirmed(&records)
    }

    /// Call when a member's `LogHistory` lacks a message that this node has applied.
    public mutating func markForked() { isForked = true }

    /// Passes in `LogMonitor.hasRecentReportsFromMajority`. Call `recordPosition` for the new
    /// reports first. Otherwise this node could apply a message without knowing that a member is
    /// ahead.
    public mutating func update(reachesMajority: Bool, _ records: inout some GroupRecords)
        -> [Output]
    {
        self.reachesMajority = reachesMajority
        return applyIfConfirmed(&records)
    }

    /// The last message that this node has, applied or not. Reads begin after it.
    public func endPosition(of records: some GroupRecords) -> LogPosition {
        unconfirmed?.position ?? records.position
    }

    /// Applies the `unconfirmed` message if a member has applied the same one, or if a majority has
    /// reported and no member is ahead.
    ///
    /// The wait is needed because NATS may lose the end of the log, and then store a delayed
    /// proposal in place of the lost messages. That can affect only the log's last message. No
    /// member proposes on top of it, because every majority includes a member that is ahead.
    private mutating func applyIfConfirmed(_ records: inout some GroupRecords) -> [Output] {
        guard let position = unconfirmed?.position else { return [] }
        let reached = ahead.values.filter { $0.sequence <= position.sequence }
        if !reached.allSatisfy(position.matches) { isForked = true }
        let isLast = reachesMajority && ahead.isEmpty
        guard !isForked, isLast || !reached.isEmpty || flaw == .appliedUnconfirmed else {
            return []
        }
        return applyUnconfirmed(&records)
    }

    private mutating func applyUnconfirmed(_ records: inout some GroupRecords) -> [Output] {
        guard let message = unconfirmed.take() else { return [] }
        records.apply(message.proposal, at: message.position)
        ahead = ahead.filter { $0.value.sequence > message.position.sequence }
        guard let inFlight else { return [] }
        guard inFlight.proposal.id == message.proposal.id, flaw != .ownMessageNotKnown else {
            // Another proposal was stored first, so ours can no longer be stored.
            requeueInFlight()
            return []
        }
        self.inFlight = nil
        return zip(inFlight.operations, inFlight.replies).map {
            .reply(ticket: $0.ticket, .completed($1))
        }
    }

    // MARK: Proposing

    /// Call once a turn. It proposes waiting operations and repeats unanswered requests. `decide`
    /// runs operations on the present records. It may return nil if its result is not ready yet,
    /// and is then called again at a later tick.
    public mutating func tick(
        at now: Int64, _ records: some GroupRecords, decide: ([Operation]) -> Decision?
    ) -> [Output] {
        guard !isForked else { return [] }
        var outputs: [Output] = []
        let end = endPosition(of: records).sequence
        if known > end || needsCopy, now >= readDueMs {
            readDueMs = now + Self.replyWaitMs
            outputs.append(needsCopy ? .requestCopy : .read(after: end))
        }
        // A proposal made before the missing messages are applied would be refused.
        let isCurrent = known <= records.sequence && !needsCopy && reachesMajority
        if isCurrent, inFlight == nil, !waiting.isEmpty {
            let operations = Array(waiting.prefix(Self.operationsMax))
            guard let decision = decide(operations.map(\.operation)) else { return outputs }
            invariant(
                decision.replies.count == operations.count, "an operation has no answer, or two")
            waiting.removeFirst(operations.count)
            number += 1
            let id = Proposal.ID(origin: origin, epoch: epoch, number: number)
            let proposal = Proposal(
                id: id, predecessorHash: records.position.hash, entries: decision.entries)
            inFlight = InFlight(
                proposal: proposal, expected: records.sequence, operations: operations,
                replies: decision.replies, firstSentMs: now)
            appendDueMs = now
            if flaw == .repliedEarly
                || (flaw == .readsOwnState && decision.entries.isEmpty)
            {
                for (operation, reply) in zip(operations, decision.replies) {
                    outputs.append(.reply(ticket: operation.ticket, .completed(reply)))
                }
                inFlight?.operations = []
                inFlight?.replies = []
            }
        }
        if let inFlight, unconfirmed == nil, now >= appendDueMs {
            invariant(inFlight.expected == records.sequence, "a proposal rests on old records")
            // Repeating is safe: with the same expected sequence, a proposal can be stored only
            // once.
            let isUrgent = now < handoverUntilMs && isProposalSmall
            appendDueMs = now + (isUrgent ? Self.handoverWaitMs : Self.replyWaitMs)
            outputs.append(.append(inFlight.proposal, expecting: inFlight.expected))
        }
        return outputs
    }

    /// Handles the engine's reply to the append of a proposal.
    public mutating func handleAppendResult(
        of id: Proposal.ID, _ result: Appended, in records: inout some GroupRecords
    ) -> [Output] {
        switch result {
        case .stored(let sequence):
            // Ignore a late reply to an earlier proposal.
            guard let inFlight, inFlight.proposal.id == id else { return [] }
            return receive(
                inFlight.proposal, sequence: sequence, after: inFlight.expected, &records)
        case .refused(let last):
            recordKnownSequence(last)
        case .unknown:
            appendDueMs = 0
            if flaw == .unknownTakenForRefused { requeueInFlight() }
        }
        return []
    }

    // MARK: Following

    /// Handles a message of the log, which came live or from a read. `previous` is the sequence
    /// that the message's append expected. Live messages may be lost, and sequences are not
    /// consecutive, so only `previous` reveals a gap.
    public mutating func receive(
        _ proposal: Proposal, sequence: UInt64, after previous: UInt64,
        _ records: inout some GroupRecords
    ) -> [Output] {
        let end = endPosition(of: records)
        guard !isForked, sequence >= end.sequence else { return [] }
        recordKnownSequence(sequence)
        guard previous <= end.sequence else { return [] }
        let position = LogPosition(sequence: sequence, hash: proposal.hash)
        if position.matches(end) { return [] }
        let predecessor = LogPosition(sequence: previous, hash: proposal.predecessorHash)
        guard predecessor.matches(end) || (flaw == .sequenceTrusted && previous == end.sequence)
        else {
            isForked = flaw != .sequenceTrusted
            return []
        }
        // A late live message may have closed the gap that called for a copy. If not, the next read
        // sets `needsCopy` again.
        needsCopy = false
        // This message confirms the one before it, because its proposer had applied that one.
        let outputs = applyUnconfirmed(&records)
        unconfirmed = Message(proposal: proposal, position: position)
        return outputs + applyIfConfirmed(&records)
    }

    /// Handles the messages that a read returned. If the subject was trimmed, there may be a gap
    /// before the first one.
    public mutating func receiveStoredProposals(
        _ messages: [(sequence: UInt64, previous: UInt64, proposal: Proposal)],
        _ records: inout some GroupRecords
    ) -> [Output] {
        readDueMs = 0
        if let first = messages.first, first.previous > endPosition(of: records).sequence {
            needsCopy = true
        }
        var outputs: [Output] = []
        for (sequence, previous, proposal) in messages {
            outputs += receive(proposal, sequence: sequence, after: previous, &records)
        }
        return outputs
    }

    public mutating func applyCopy(
        _ copy: GroupCopy, _ records: inout some GroupRecords
    ) -> [Output] {
        guard !isForked, copy.sequence > records.sequence else { return [] }
        records.replace(with: copy)
        unconfirmed = nil
        ahead = ahead.filter { $0.value.sequence > copy.sequence }
        needsCopy = false
        readDueMs = 0
        guard let inFlight else { return [] }
        self.inFlight = nil
        // The copy covers the message that followed the sequence which our proposal expected. That
        // message may or may not have been our proposal, so the outcome is unknown.
        return inFlight.operations.map { .reply(ticket: $0.ticket, .unknown) }
    }

    private mutating func recordKnownSequence(_ sequence: UInt64) {
        guard sequence > known else { return }
        known = sequence
        readDueMs = 0
    }

    private mutating func requeueInFlight() {
        guard let inFlight else { return }
        waiting.insert(contentsOf: inFlight.operations, at: 0)
        self.inFlight = nil
    }
}

/// Decides how much of the strong log may be trimmed.
public enum Trim {
    /// Whether to keep the log for a dead member. When that member returns, reading the log is much
    /// faster than taking a copy, as long as the log is small compared with the data.
    public static func waitsForDeadMember(untrimmedBytes: Int, dataBytes: Int) -> Bool {
        untrimmedBytes < dataBytes / 4
    }

    /// The first message to keep; nil if no majority is alive. `synced` holds the last sequence
    /// that each living member has synced. With `waitsForAll`, every living member has synced the
    /// earlier messages. Without it only a majority has, and a member that lacks them must take a
    /// copy.
    public static func firstToKeep(synced: [UInt64], members: Int, waitsForAll: Bool) -> UInt64? {
        guard 2 * synced.count > members else { return nil }
        return waitsForAll ? synced.min() : synced.sorted(by: >)[members / 2]
    }
}
