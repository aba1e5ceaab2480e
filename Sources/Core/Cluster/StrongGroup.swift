import Safety

/// A proposed change to a group of a strong table: the records that result from a few operations.
/// It commits if it is stored as the next message of the group's subject in `S`.
public struct Proposal: Equatable, Sendable {
    /// The proposing node, its epoch, and the proposal's number in that epoch.
    public var id: ID
    public var entries: [Entry]

    public struct ID: Equatable, Sendable {
        public var origin: Origin
        public var epoch: UInt32
        public var number: UInt64
    }
}

/// All records of a group as of one message. For a node whose missing messages were trimmed.
public struct GroupCopy: Sendable {
    public var sequence: UInt64
    public var entries: [Entry]

    public init(sequence: UInt64, entries: [Entry]) {
        self.sequence = sequence
        self.entries = entries
    }
}

/// A group's records and the last sequence applied from its subject.
public protocol GroupRecords {
    /// The sequence number of the last applied message.
    var sequence: UInt64 { get }
    /// Applies a message. Its records and its sequence are journaled as one record.
    mutating func apply(_ proposal: Proposal, sequence: UInt64)
    mutating func replace(with copy: GroupCopy)
}

/// One group of strong tables on one node: agrees with the other nodes on the result of each
/// operation, then applies it, then answers.
///
/// Operations are decided on this node's own state, and the result is appended with the sequence of
/// that state. If it is refused, another node was first: its message is read and applied, and the
/// operations are decided again. So it does not matter for safety which node decides. One proposal
/// is in flight; what arrives meanwhile goes into the next.
///
/// A read is an operation without a result to store. It is decided after it arrived, and answered
/// once its proposal is stored, so it sees every write that was acknowledged before it began.
public struct StrongGroup<Operation: Sendable, Answer: Sendable>: Sendable {
    public enum Outcome: Sendable {
        case answered(Answer)
        /// The operation may have taken effect. The messages that would show it were trimmed.
        case unknown
    }

    /// The result of running some operations in order on the current records.
    public struct Decision: Sendable {
        public var entries: [Entry]
        public var answers: [Answer]

        public init(entries: [Entry], answers: [Answer]) {
            self.entries = entries
            self.answers = answers
        }
    }

    public enum Output: Sendable {
        case append(Proposal, expecting: UInt64)
        case read(after: UInt64)
        /// Asks any member for the whole group.
        case askCopy
        case answer(ticket: UInt64, Outcome)
    }

    private struct Waiting {
        var ticket: UInt64
        var operation: Operation
    }

    private struct InFlight {
        var proposal: Proposal
        var expected: UInt64
        var operations: [Waiting]
        var answers: [Answer]
        var firstSentMs: Int64
    }

    /// How many operations go into one proposal.
    public static var operationsMax: Int { 1024 }
    static var replyWaitMs: Int64 { 1000 }
    static var handoverWaitMs: Int64 { 20 }
    /// Only proposals up to this size are repeated sooner during a handover. Larger ones would fill
    /// the connection.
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
    private var known: UInt64 = 0
    private var readDueMs: Int64 = 0
    private var needsCopy = false

    public init(_ origin: Origin, epoch: UInt32, flaw: Flaw? = nil) {
        self.origin = origin
        self.epoch = epoch
        self.flaw = flaw
    }

    public mutating func submit(_ operation: Operation, ticket: UInt64) {
        waiting.append(Waiting(ticket: ticket, operation: operation))
    }

    /// When the proposal in flight was first sent; nil if there is none, or if another one is known
    /// to have come first.
    public var unansweredSinceMs: Int64? {
        guard let inFlight, known <= inFlight.expected else { return nil }
        return inFlight.firstSentMs
    }

    /// Sends the proposal in flight again at the next tick.
    public mutating func repeatAppend(evenIfLarge: Bool) {
        if evenIfLarge || isProposalSmall { appendDueMs = 0 }
    }

    /// Call when the engines are about to change their leader. Appends get no reply meanwhile, so
    /// they are repeated sooner for the next second.
    public mutating func expectHandover(at now: Int64) {
        handoverUntilMs = now + Self.replyWaitMs
        if isProposalSmall { appendDueMs = min(appendDueMs, now + Self.handoverWaitMs) }
    }

    private var isProposalSmall: Bool {
        let entries = inFlight?.proposal.entries ?? []
        return entries.reduce(0) { $0 + $1.size } <= Self.handoverBytesMax
    }

    /// Once a turn: proposes waiting operations and repeats unanswered requests.
    /// `decide` may return nil until it has a result for the present records.
    public mutating func tick(
        at now: Int64, _ records: some GroupRecords, decide: ([Operation]) -> Decision?
    ) -> [Output] {
        var outputs: [Output] = []
        if known > records.sequence || needsCopy {
            if now >= readDueMs {
                readDueMs = now + Self.replyWaitMs
                outputs.append(needsCopy ? .askCopy : .read(after: records.sequence))
            }
            // A proposal made before the missing messages are read would be refused.
            if inFlight == nil { return outputs }
        }
        if inFlight == nil, !waiting.isEmpty {
            let operations = Array(waiting.prefix(Self.operationsMax))
            guard let decision = decide(operations.map(\.operation)) else { return outputs }
            invariant(
                decision.answers.count == operations.count, "an operation has no answer, or two")
            waiting.removeFirst(operations.count)
            number += 1
            let id = Proposal.ID(origin: origin, epoch: epoch, number: number)
            inFlight = InFlight(
                proposal: Proposal(id: id, entries: decision.entries), expected: records.sequence,
                operations: operations, answers: decision.answers, firstSentMs: now)
            appendDueMs = now
            if flaw == .answeredEarly
                || (flaw == .readsOwnState && decision.entries.isEmpty)
            {
                for (operation, answer) in zip(operations, decision.answers) {
                    outputs.append(.answer(ticket: operation.ticket, .answered(answer)))
                }
                inFlight?.operations = []
                inFlight?.answers = []
            }
        }
        if let inFlight, now >= appendDueMs {
            invariant(inFlight.expected == records.sequence, "a proposal rests on old records")
            // Repeating is safe: with the same expected sequence, a proposal can be stored only
            // once.
            let isUrgent = now < handoverUntilMs && isProposalSmall
            appendDueMs = now + (isUrgent ? Self.handoverWaitMs : Self.replyWaitMs)
            outputs.append(.append(inFlight.proposal, expecting: inFlight.expected))
        }
        return outputs
    }

    /// Handles the engine's reply to an append.
    public mutating func appended(
        _ result: Appended, _ records: inout some GroupRecords
    ) -> [Output] {
        switch result {
        case .stored(let sequence):
            // Ignore a late reply to an earlier proposal.
            guard let inFlight, sequence > inFlight.expected else { return [] }
            return take(inFlight.proposal, sequence, after: inFlight.expected, &records)
        case .refused(let last):
            learn(of: last, records)
        case .unknown:
            appendDueMs = 0
            if flaw == .unknownTakenForRefused { decideAgain() }
        }
        return []
    }

    /// Handles a message of the subject, live or from a read. Live messages may be lost. `previous`
    /// is the sequence that its append expected. It reveals a gap, although sequences are not
    /// consecutive.
    public mutating func take(
        _ proposal: Proposal, _ sequence: UInt64, after previous: UInt64,
        _ records: inout some GroupRecords
    ) -> [Output] {
        guard sequence > records.sequence else { return [] }
        guard previous == records.sequence else {
            learn(of: sequence, records)
            return []
        }
        records.apply(proposal, sequence: sequence)
        // A late live message may have closed the gap; if it did not, the next read says so.
        needsCopy = false
        guard let inFlight else { return [] }
        guard inFlight.proposal.id == proposal.id, flaw != .ownMessageNotKnown else {
            // Another proposal was stored first, so ours can no longer be stored.
            decideAgain()
            return []
        }
        self.inFlight = nil
        return zip(inFlight.operations, inFlight.answers).map {
            .answer(ticket: $0.ticket, .answered($1))
        }
    }

    /// Handles the messages that a read returned. If the subject was trimmed, there may be a gap
    /// before the first one.
    public mutating func read(
        _ messages: [(sequence: UInt64, previous: UInt64, proposal: Proposal)],
        _ records: inout some GroupRecords
    ) -> [Output] {
        readDueMs = 0
        if let first = messages.first, first.previous > records.sequence { needsCopy = true }
        var outputs: [Output] = []
        for (sequence, previous, proposal) in messages {
            outputs += take(proposal, sequence, after: previous, &records)
        }
        return outputs
    }

    public mutating func take(
        _ copy: GroupCopy, _ records: inout some GroupRecords
    ) -> [Output] {
        guard copy.sequence > records.sequence else { return [] }
        records.replace(with: copy)
        needsCopy = false
        readDueMs = 0
        guard let inFlight else { return [] }
        self.inFlight = nil
        // The copy includes the next proposal after the sequence that ours expected. That proposal
        // may have been ours.
        return inFlight.operations.map { .answer(ticket: $0.ticket, .unknown) }
    }

    private mutating func learn(of sequence: UInt64, _ records: some GroupRecords) {
        guard sequence > known else { return }
        known = sequence
        readDueMs = 0
    }

    private mutating func decideAgain() {
        guard let inFlight else { return }
        waiting.insert(contentsOf: inFlight.operations, at: 0)
        self.inFlight = nil
    }
}

/// Computes which old messages of a group's subject may be trimmed.
public enum Trim {
    /// The last message that may be trimmed: every member has synced it, and one later message
    /// stays to hold the sequence. Applied but unsynced messages must stay: a power cut can take
    /// them from all members at once, leaving the only copy in the subject.
    public static func through(synced: [UInt64], last: UInt64) -> UInt64 {
        min(synced.min() ?? 0, last > 0 ? last - 1 : 0)
    }

    /// The first message to keep. A majority has synced all earlier ones, and a member that lacks
    /// them must take a copy. `synced` holds each living member's last synced sequence. Returns nil
    /// if no majority is alive.
    public static func before(synced: [UInt64], members: Int, waitsForAll: Bool) -> UInt64? {
        guard 2 * synced.count > members else { return nil }
        return waitsForAll ? synced.min() : synced.sorted(by: >)[members / 2]
    }
}
