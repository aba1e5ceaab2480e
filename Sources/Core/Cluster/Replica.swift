import Safety
public import Keyspace

/// Replicates the eventual tables between this node and all other members. It does no I/O: the host
/// passes in writes and messages, calls `tick` once a turn, and executes the outputs.
///
/// A node commits a write on its own disk and replies. It then sends the write to the others twice:
/// at once in a live message, which may be lost, and a little later through the NATS stream `E`.
/// Both carry the node's *chain*, the numbered sequence of its changes. So a receiver notices a
/// missing live message, and reads it from `E`. Records are merged by their *stamps*, which come
/// from a hybrid logical clock, so order and duplicates do not matter.
///
/// Three stamps track how far replication has come:
/// - A member's *claim* promises that it has synced and sent all its own writes up to that stamp.
/// - A node is *complete* up to a stamp once it has all members' writes up to that stamp on its
///   disk. It learns that from the lowest of their claims.
/// - The *horizon* is the stamp up to which every member is complete. Tombstones up to the horizon
///   can be dropped, because no member has an older version that could bring a record back.
///
/// A crash can take writes from a node after others have received them. Those others then *relay*:
/// they write all records above the horizon into their own chains, so that every node gets them.
///
/// With a map (`Placement`), all this applies to the groups that are whole here. See `Inventory`.
public struct Replica: Sendable {
    /// What a node finds on its disk when it starts.
    public struct Recovered: Sendable {
        /// Local changes that the stream `E` may not have, oldest first.
        public var unstored: [Entry] = []
        /// This node's last own change on disk.
        public var last = Mark(0, 0)
        public var stored = Mark(0, 0)
        public var storedSequence: UInt64 = 0
        public var cursors: [Origin: Cursor] = [:]
        /// The last sync point that the host journaled.
        public var point = SyncPoint()
        /// The stamp up to which the first copy was complete.
        public var copied = Stamp(rawValue: 0)
        public var horizon = Stamp(rawValue: 0)
        /// The disk is new, so the node must first get a full copy.
        public var isNew = false
        /// A relay or a copy was interrupted, so the node must run a relay.
        public var hasPendingRelay = false
        /// `unstored` does not have the local changes that `E` may lack. Instead the host will read
        /// them from the disk, write them into the chain again, and call `didRewriteLocalChanges`.
        public var repeats = false
        /// nil: the node knows of no map.
        public var inventory: Inventory?

        public init() {}
    }

    struct Member {
        var cursor = Cursor()
        var complete = Stamp(rawValue: 0)
        /// Only with a map: a claim that does not count yet, because `E` has not stored the
        /// member's chain up to `mark`. See `applyStoredClaim`.
        var pending: (claim: Stamp, complete: Stamp, mark: Mark)?
        /// The epoch of this node's chain that the member says it reads.
        var follows: UInt32 = 0
        /// This node already read the member's chain before its last restart.
        var isOriginal = false
        /// No new read or copy is requested for this member before this time.
        var readingUntilMs: Int64 = 0
        var hasGap = false
        /// The member's missing changes were trimmed from `E`, so only a copy can fill the gap.
        var needsCopy = false
        /// The member was removed. It is forgotten once its last changes are read.
        private(set) var isLeaving = false

        /// Marks the member as removed, and reads its chain from `E` again from the start. This
        /// node has skipped late batches of earlier epochs because it expected the member to resend
        /// their changes, and a removed member never will.
        mutating func markRemoved() {
            isLeaving = true
            needsCopy = false
            readingUntilMs = 0
            cursor.sequence = 0
        }
    }

    /// The stamps that a sync makes durable. The host journals them when the sync begins, so they
    /// reach the disk with all the writes that they cover.
    public struct SyncPoint: Equatable, Sendable {
        public var claim = Stamp(rawValue: 0)
        public var complete = Stamp(rawValue: 0)
        /// Stamps up to this one may be issued once the sync is done. After a crash they are never
        /// issued again.
        public var reserved = Stamp(rawValue: 0)
        /// Whether the sync may advance this node's claim.
        private var mayClaim = false
        /// The sync covers the other members' changes up to this stamp; nil: not known.
        private var others: Stamp?

        public init() {}

        public init(claim: Stamp, complete: Stamp, reserved: Stamp) {
            self.claim = claim
            self.complete = complete
            self.reserved = reserved
        }

        init(after last: SyncPoint, mayClaim: Bool, others: Stamp?) {
            self = last
            self.mayClaim = mayClaim
            self.others = others
        }

        /// Keeps `complete` from passing this stamp, because the sync covers the writes of the
        /// strong log only that far. Call it before `advanceClaim`.
        public mutating func limitCoverage(to stamp: Stamp) {
            others = others.map { min($0, stamp) }
        }

        /// Records that the sync covers every local write up to `clock`. Later writes have greater
        /// stamps.
        public mutating func advanceClaim(to clock: Stamp) {
            guard mayClaim else { return }
            claim = max(claim, clock)
            if let others { complete = max(complete, min(claim, others)) }
        }
    }

    public static let storeEveryMs: Int64 = 50
    static let replyWaitMs: Int64 = 1000
    /// Limits `resendChanges` to about 4 MB, so that other live messages still get through.
    static let resentBatchesMax = 16
    /// How far ahead stamps are reserved: after a restart, a node's stamps are at most this far
    /// ahead of its clock.
    static let reservedAheadMs: Int64 = 5000

    public let origin: Origin
    public let epoch: UInt32
    public let flaw: Flaw?
    let start: Start
    var members: [Origin: Member] = [:]
    var clock: HybridClock
    /// The stamp up to which the received copies were complete. This node counts as complete up to
    /// there. Otherwise a new member could be up to date, and its own copies still be refused as
    /// too old by a member that needs one.
    var copied = Stamp(rawValue: 0)
    /// The last durable sync point.
    private(set) var safe: SyncPoint
    /// The writes that `safe.claim` covers end at this position, so no earlier batch may carry it.
    private var claimAt: UInt64 = 0

    /// Local changes that the stream `E` does not have, from position `unstoredStart + 1` on.
    public private(set) var unstored: [Entry]
    /// The size of the queue of unstored changes in bytes.
    public private(set) var unstoredBytes = 0
    private(set) var unstoredStart: UInt64 = 0
    var published: UInt64 = 0
    private var lastPublishedMs: Int64 = 0

    public private(set) var stored: Mark
    private(set) var storedSequence: UInt64
    /// The last known sequence of this node's subject in `E`. The next append expects it.
    private var lastSequence: UInt64
    /// The batch on its way to `E`. It is resent unchanged until the outcome is known.
    private var inFlight: Batch?
    private var lastStoredMs: Int64 = 0
    /// When to resend the append if no reply comes.
    private var appendDueMs: Int64 = 0
    /// `E` has stored this epoch's first batch. So no batch of an earlier epoch can be stored any
    /// more, and this node has read all that were.
    public private(set) var isFenced = false
    /// Another process has written to this node's chain, in this epoch or a later one. So this node
    /// runs on a backup or a clone of the member's directory, and the host must stop it.
    public private(set) var isCopy = false

    /// The state of a relay, in which the host reads the records that other members may lack and
    /// writes them into this node's chain.
    private enum Relay: Equatable {
        case none, wanted, running
        /// A relay is running, and another must follow it.
        case again
        /// The last relayed record has this position, and `E` does not have it yet.
        case sent(UInt64)
    }
    private var relay = Relay.none
    /// The epoch of each member that this node reports in `Batch.following`, from position
    /// `followingAt` on. It is frozen during a relay, so the relay arrives before the report.
    private var following: [Origin: UInt32] = [:]
    private var followingAt: UInt64 = 0
    /// The host is still writing the local changes from before this start into the chain again.
    public private(set) var isRepeating: Bool

    /// The copy being received, and whether it names an epoch that is new to this node.
    var copying: (head: CopyHead, isNewEpoch: Bool)?

    /// nil without a map.
    var spread: Spread?
    /// `spread`, for code that runs only under a map.
    var mapState: Spread {
        // With `_read`, a debug build of Swift 6.3 reads the value after it has freed it.
        get {
            invariant(spread != nil, "a replica without a map read the state of one")
            return spread!
        }
        _modify {
            invariant(spread != nil, "a replica without a map changed the state of one")
            yield &spread!
        }
    }
    var reporting = Reporting()

    /// Batches end after the entry that reaches this size.
    public var batchBytesMax = Replica.fullBytes
    /// Once this many bytes are unstored, they go to `E` without waiting for `storeEveryMs`.
    /// Otherwise that pause would limit the rate of writes.
    private static let fullBytes = 256 << 10
    /// A node without changes sends an empty batch this often.
    public var heartbeatMs: Int64 = 500

    /// A new node accepts no changes and no writes until it has its first copy.
    public internal(set) var isNew: Bool
    public internal(set) var horizon = Stamp(rawValue: 0)
    /// The stamp up to which `advanceHorizon` has dropped tombstones since this start. It can be
    /// lower than `horizon`, because a copy raises that too.
    private(set) var dropped = Stamp(rawValue: 0)
    /// The candidate for the next horizon, and the highest claim when it was chosen. A relay can
    /// bring old tombstones that even a complete member lacks. So the candidate becomes the horizon
    /// only when all members are complete beyond that claim, and therefore have those relays.
    private var nextHorizon: (stamp: Stamp, newestClaim: Stamp)?
    /// The host drops tombstones from the strong log only up to this stamp, which lags behind
    /// `horizon`. Such a tombstone also beats plain writes with later stamps. It must stay until
    /// the horizon has passed those writes too, or one could arrive again and restore the record.
    public private(set) var agreedHorizon = Stamp(rawValue: 0)
    private var nextAgreedHorizon: (stamp: Stamp, newestClaim: Stamp)?

    var last: UInt64 { unstoredStart + UInt64(unstored.count) }

    /// The last change of this node's chain.
    public var end: Mark { Mark(epoch, last) }

    /// How far this node has the chain of each member, its own included.
    public var marks: [Origin: Mark] {
        var marks = members.compactMapValues { $0.isLeaving ? nil : $0.cursor.mark }
        marks[origin] = end
        return marks
    }

    /// Whether this node has all writes of the stamp's origin up to that stamp. `mark` is a
    /// position after those writes in the origin's chain, if the caller knows one. The result is
    /// true for an origin that is not a member, because nothing more will come from it.
    public func hasWrites(upTo stamp: Stamp, before mark: Mark?) -> Bool {
        guard let cursor = members[stamp.origin]?.cursor else { return true }
        return cursor.claim >= stamp || mark.map { cursor.mark >= $0 } ?? false
    }

    /// Whether this node knows of no missing change of a living member. Dead members are ignored,
    /// because their last changes may exist nowhere else.
    public func isCaughtUp(with living: Set<Origin>) -> Bool {
        !isNew
            && members.allSatisfy {
                !$0.value.hasGap && !$0.value.needsCopy || !living.contains($0.key)
            }
    }

    /// Begins an epoch. Its number must be greater than that of every earlier epoch, and the host
    /// must have synced it to disk already.
    public init(
        _ origin: Origin, epoch: UInt32, members: [Origin], from recovered: Recovered,
        flaw: Flaw? = nil
    ) {
        self.origin = origin
        self.epoch = epoch
        self.flaw = flaw
        start = Start(after: recovered.stored, recovered: recovered.last)
        stored = recovered.stored
        storedSequence = recovered.storedSequence
        lastSequence = recovered.storedSequence
        unstored = recovered.unstored
        unstoredBytes = unstored.reduce(0) { $0 + $1.size }
        claimAt = UInt64(unstored.count)
        isNew = recovered.isNew
        isRepeating = recovered.repeats
        if recovered.hasPendingRelay { relay = .wanted }
        horizon = max(recovered.horizon, recovered.inventory?.floor ?? recovered.horizon)
        spread = recovered.inventory.map(Spread.init)
        safe = recovered.point
        copied = recovered.copied
        safe.complete = max(safe.complete, copied)
        let newest = recovered.cursors.values.reduce(recovered.unstored.last?.stamp ?? horizon) {
            max($0, $1.claim)
        }
        clock = HybridClock(
            origin: origin, last: flaw == .stampsReused ? newest : safe.reserved)
        for member in members where member != origin {
            self.members[member] = Member()
        }
        for (member, cursor) in recovered.cursors {
            // A cursor without a member means that the member was removed while this node was down,
            // or just before.
            self.members[member, default: Member()].cursor = cursor
            self.members[member]?.isOriginal = true
            if !members.contains(member) { self.members[member]?.markRemoved() }
        }
        if flaw != .stampsReused { clock.advance(to: newestClaim) }
    }

    // MARK: Writes of this node

    /// The stamp for a write made now; nil if the reserved stamps are used up. The host must then
    /// sync, which reserves more.
    public mutating func nextStamp(at now: Int64) -> Stamp? {
        var next = clock
        let stamp = next.next(at: now)
        guard stamp <= safe.reserved || flaw == .stampsReused else { return nil }
        clock = next
        return stamp
    }

    /// Executes a write of this node.
    public mutating func writeLocalChange(_ entry: Entry, _ records: inout some Records) {
        appendJournaledChange(entry)
        records.commitOwnChange(entry)
    }

    /// Appends a change to this node's chain that the host has journaled already.
    public mutating func appendJournaledChange(_ entry: Entry) {
        unstored.append(entry)
        unstoredBytes += entry.size
    }

    /// Call once the host has rewritten all local changes from before this start.
    public mutating func didRewriteLocalChanges() { isRepeating = false }

    // MARK: Relays

    /// Schedules a relay, which resends every record that some member may lack.
    public mutating func scheduleRelay(_ records: inout some Records) {
        records.persistRelay(isPending: true)
        relay = relay == .running || relay == .again ? .again : .wanted
    }

    public var isRelaying: Bool {
        switch relay {
        case .none, .sent: false
        case .wanted, .running, .again: true
        }
    }

    /// Call when the host has written the last record of a relay into the chain.
    public mutating func didWriteRelay(_ records: inout some Records) {
        guard isRelaying else { return }
        relay = relay == .again ? .wanted : .sent(last)
        endRelayIfStored(&records)
    }

    private mutating func endRelayIfStored(_ records: inout some Records) {
        guard case .sent(let position) = relay, unstoredStart >= position else { return }
        relay = .none
        records.persistRelay(isPending: false)
    }

    // MARK: Syncs

    /// Returns the stamps that a sync that begins now will make durable. The host completes them
    /// with `advanceClaim`.
    public mutating func beginSync(at now: Int64) -> SyncPoint {
        let ahead = Stamp(
            milliseconds: max(now, clock.last.milliseconds) + Replica.reservedAheadMs, counter: 0,
            origin: origin)
        // `complete` must not advance while this node still reads a removed member's chain, or
        // relays. Otherwise the horizon could pass records that some members lack.
        let isLeft = members.values.contains(where: \.isLeaving)
        let others = members.values.reduce(Stamp(rawValue: .max)) { min($0, $1.cursor.claim) }
        var point = SyncPoint(
            after: safe, mayClaim: hasRecoveredLostChanges && !isNew,
            others: isLeft || isRelaying ? nil : others)
        point.reserved = max(safe.reserved, ahead)
        point.complete = max(safe.complete, copied)
        captureReportForSync()
        return point
    }

    /// Advances the clock, for a host without its own clock. Every later write has a greater stamp.
    public mutating func advanceClock(at now: Int64) -> Stamp { nextStamp(at: now) ?? clock.last }

    public mutating func didSync(_ point: SyncPoint) {
        invariant(point.claim >= safe.claim, "a sync took a claim back")
        invariant(point.complete >= safe.complete, "a sync made the node less complete")
        invariant(point.reserved >= safe.reserved, "a sync gave reserved stamps back")
        safe = point
        claimAt = last
        markReportSynced()
    }

    /// Whether this node has got back every change that it lost in its last crash and that another
    /// member had. A member reports that it follows this epoch only after it has relayed such
    /// changes, so it is enough to wait for those reports.
    public var hasRecoveredLostChanges: Bool {
        isFenced && !isRepeating
            && members.values.allSatisfy { $0.isLeaving || $0.follows == epoch }
    }

    /// The members from before this start that may hold changes which this node lost in a crash.
    public var membersWithLostChanges: Set<Origin> {
        Set(members.filter { $1.isOriginal && $1.follows != epoch }.keys)
    }

    // MARK: Time

    /// Once a turn: sends new changes and repeats unanswered requests.
    public mutating func tick(at now: Int64, _ records: inout some Records) -> [Output] {
        invariant(
            max(published, claimAt, followingAt) <= last, "a position is past the chain's end")
        invariant(
            !isFenced || stored <= Mark(epoch, unstoredStart), "the outbox has stored changes")
        invariant(storedSequence <= lastSequence, "an append expects a sequence that is over")
        var outputs: [Output] = []
        if relay == .wanted, !isNew {
            relay = .running
            outputs.append(.relay(after: horizon))
        }
        let epochs = members.mapValues(\.cursor.mark.epoch)
        if !isRelaying, following != epochs {
            following = epochs
            followingAt = last
        }
        if spread != nil {
            sendFilteredBatches(at: now, into: &outputs, records)
        } else if published < last || now - lastPublishedMs >= heartbeatMs {
            repeat {
                // Changes already in `E` are not published live.
                let batch = makeBatch(after: max(published, unstoredStart))
                published = batch.last
                outputs.append(.publish(batch))
            } while published < last
            lastPublishedMs = now
        }
        appendNextBatch(at: now, into: &outputs, &records)
        for member in members.keys.sorted() {
            fetchMissingChanges(of: member, at: now, into: &outputs)
        }
        advanceHorizon(&records)
        releaseReportIfStored()
        return outputs
    }

    /// Makes the next tick send the member a batch, even an empty one, so that it notices any gap.
    public mutating func sendHeartbeatAtNextTick(to member: Origin) {
        lastPublishedMs = .min / 2
        spread?.unsent[member]?.sentMs = .min / 2
    }

    /// The members whose chains have a gap here, each with the mark before the gap.
    public var gaps: [Origin: Mark] {
        members.compactMapValues { $0.hasGap ? $0.cursor.mark : nil }
    }

    /// Sends changes again that a member missed and that `E` does not have yet, for example because
    /// NATS has no majority. They are not filtered by group, because the member may have a newer
    /// map.
    public func resendChanges(after mark: Mark, to member: Origin) -> [Output] {
        // Older changes have left `unstored`, so the member must first read those from `E`.
        var position = mark.epoch == epoch ? mark.position : 0
        guard position >= unstoredStart else { return [] }
        var outputs: [Output] = []
        while position < published, outputs.count < Replica.resentBatchesMax {
            let batch = makeBatch(after: position)
            position = batch.last
            outputs.append(spread == nil ? .publish(batch) : .send(batch, to: member))
        }
        return outputs
    }

    func makeBatch(after position: UInt64, isEmpty: Bool = false) -> Batch {
        invariant(
            position >= unstoredStart && position <= last, "a batch begins outside the outbox")
        let first = Int(position - unstoredStart)
        var end = first
        var bytes = 0
        while end < unstored.count, bytes < batchBytesMax, !isEmpty {
            bytes += unstored[end].size
            end += 1
        }
        let last = unstoredStart + UInt64(end)
        return Batch(
            origin: origin, epoch: epoch, start: start, previous: position,
            entries: Array(unstored[first..<end]),
            claim: last >= claimAt && !isRepeating ? safe.claim : Stamp(rawValue: 0),
            complete: last >= claimAt ? safe.complete : Stamp(rawValue: 0),
            following: last >= followingAt ? following : [:],
            stored: stored, storedSequence: storedSequence,
            filter: spread.map { Batch.Filter(tables: $0.tables) })
    }

    private mutating func appendNextBatch(
        at now: Int64, into outputs: inout [Output], _ records: inout some Records
    ) {
        if inFlight == nil {
            // The first batch of an epoch is stored even if it is empty. That changes the subject's
            // last sequence, so a delayed append from an earlier epoch fails.
            let isDue =
                now - lastStoredMs >= Replica.storeEveryMs || unstoredBytes >= Replica.fullBytes
            guard !isFenced || (!unstored.isEmpty && isDue) else { return }
            inFlight = makeBatch(after: unstoredStart)
            appendDueMs = now
        }
        guard now >= appendDueMs, let inFlight else { return }
        appendDueMs = now + Replica.replyWaitMs
        lastStoredMs = now
        outputs.append(.append(inFlight, expecting: lastSequence))
        if flaw == .pointerMovesEarly {
            dropUnstored(upTo: inFlight.last)
            records.persistStoredMark(Mark(epoch, inFlight.last), sequence: storedSequence)
        }
    }

    private mutating func fetchMissingChanges(
        of member: Origin, at now: Int64, into outputs: inout [Output]
    ) {
        guard let state = members[member], now >= state.readingUntilMs else { return }
        if isNew || state.needsCopy, !state.isLeaving {
            // Ask the members in turn. The origin itself has all of its changes, but if it is
            // silent, another member may have enough of them.
            let others = members.keys.sorted()
            let turn = Int(now / Replica.replyWaitMs) % (others.count + 1)
            outputs.append(.requestCopy(of: turn < others.count ? others[turn] : member))
        } else if state.hasGap || state.isLeaving {
            outputs.append(.read(member, after: state.cursor.sequence))
            if state.isLeaving {
                // Try to end the removed member's chain. The append's reply is not needed, because
                // the next read shows what was stored.
                outputs.append(
                    .append(makeEndOfChainBatch(of: member), expecting: state.cursor.sequence))
            }
        } else {
            return
        }
        members[member]?.readingUntilMs = now + Replica.replyWaitMs
    }

    private func makeEndOfChainBatch(of member: Origin) -> Batch {
        let none = Mark(0, 0)
        return Batch(
            origin: member, epoch: 0, start: Start(after: none, recovered: none), previous: 0,
            entries: [], claim: Stamp(rawValue: 0), complete: Stamp(rawValue: 0), following: [:],
            stored: none, storedSequence: 0, isEnd: true)
    }

    /// The highest stamp that this node has merged or issued, or may have issued before its start.
    public var newestStamp: Stamp { clock.last }

    /// Records that the host's clock has advanced to this stamp.
    public mutating func advanceClock(to stamp: Stamp) { clock.advance(to: stamp) }

    /// The highest claim of any member. A new node's writes must have later stamps, because the
    /// others may already consider themselves complete up to there.
    public var newestClaim: Stamp {
        members.values.reduce(max(safe.claim, copied)) { max($0, $1.cursor.claim) }
    }

    private mutating func advanceHorizon(_ records: inout some Records) {
        // Keep all tombstones while any member gains a group. A late piece of its copy may hold a
        // record that was deleted meanwhile, and only the tombstone keeps that record out.
        if spread?.hasGainers == true, flaw != .tombstonesDropInCopy { return }
        var lowest = safe.complete
        if flaw != .tombstonesDropEarly {
            for member in members.values { lowest = min(lowest, member.complete) }
        }
        if let next = nextHorizon {
            guard lowest > next.newestClaim else { return }
            horizon = max(horizon, next.stamp)
            dropped = horizon
            advanceAgreedHorizon(toward: next.stamp)
            records.dropTombstones(upTo: horizon)
        }
        nextHorizon = lowest > horizon ? (lowest, newestClaim) : nil
    }

    /// Called when `stamp` has become the horizon. Every member has then read the strong log up to
    /// `stamp`, and has made a claim since. So the present claims cover all plain writes to tables
    /// that had become ordered by `stamp`. Once the horizon passes them, `stamp` becomes
    /// `agreedHorizon`.
    private mutating func advanceAgreedHorizon(toward stamp: Stamp) {
        if flaw == .agreedTombstonesDropEarly {
            agreedHorizon = horizon
            return
        }
        if let next = nextAgreedHorizon {
            guard horizon >= next.newestClaim else { return }
            agreedHorizon = next.stamp
        }
        nextAgreedHorizon = (stamp, newestClaim)
    }

    // MARK: The stream `E`

    /// Handles the engine's reply to the batch in flight.
    public mutating func handleAppendResult(
        _ result: Appended, at now: Int64, _ records: inout some Records
    ) -> [Output] {
        guard let batch = inFlight else { return [] }
        switch result {
        case .stored(let sequence):
            // Ignore a late reply to an earlier append.
            guard sequence > lastSequence else { return [] }
            didStore(batch, sequence: sequence, &records)
            return []
        case .refused(let last):
            // The subject has a newer message. It is either this same batch or one from before the
            // last crash, so read it to find out.
            guard last > lastSequence else { return [] }
            return [.read(origin, after: lastSequence)]
        case .unknown:
            appendDueMs = min(appendDueMs, now)
            return []
        }
    }

    private mutating func didStore(
        _ batch: Batch, sequence: UInt64, _ records: inout some Records
    ) {
        invariant(batch.epoch == epoch, "a batch of another epoch was in flight")
        invariant(batch.previous <= unstoredStart, "the stored chain has a gap")
        storedSequence = sequence
        lastSequence = sequence
        stored = Mark(epoch, batch.last)
        isFenced = true
        inFlight = nil
        dropUnstored(upTo: batch.last)
        records.persistStoredMark(stored, sequence: sequence)
        endRelayIfStored(&records)
    }

    private mutating func dropUnstored(upTo position: UInt64) {
        guard position > unstoredStart else { return }
        let count = Int(position - unstoredStart)
        unstoredBytes -= unstored[..<count].reduce(0) { $0 + $1.size }
        unstored.removeFirst(count)
        unstoredStart = position
        invariant(
            unstored.isEmpty ? unstoredBytes == 0 : unstoredBytes >= 0, "the outbox's size is wrong"
        )
    }

    /// Handles the batches that a read of one chain in `E` returned, in their order. The NATS
    /// server that answered may lag, so the newest batches may be missing.
    public mutating func receiveStoredBatches(
        _ messages: [(sequence: UInt64, batch: Batch)], of origin: Origin, at now: Int64,
        _ records: inout some Records
    ) {
        if origin == self.origin { return receiveOwnStoredBatches(messages, &records) }
        guard !isNew, let member = members[origin], !member.needsCopy else { return }
        members[origin]?.readingUntilMs = now + Replica.storeEveryMs
        var isEnd = false
        for (sequence, batch) in messages where sequence > members[origin]!.cursor.sequence {
            if member.isLeaving {
                // A removed member will never fill its gaps, and may have lost these entries in a
                // crash. So merge them without checking their positions.
                for entry in batch.entries where entry.stamp > horizon {
                    // Skip a splice that the member's claim covers. This node has already applied
                    // it or received the whole record, or else the member lost it in a crash.
                    if entry.isSplice, entry.stamp <= member.cursor.claim { continue }
                    merge(entry, of: batch, &records)
                }
            } else if !apply(batch, isStored: true, &records) {
                // Every batch goes into `E`, so a gap there means that the changes were trimmed.
                members[origin]?.needsCopy = true
                break
            }
            members[origin]?.cursor.sequence = sequence
            isEnd = isEnd || batch.isEnd
        }
        guard let read = members[origin] else { return }
        records.persist(read.cursor, of: origin)
        guard read.isLeaving, isEnd else { return }
        members[origin] = nil
        scheduleRelay(&records)
        records.dropCursor(of: origin)
        spread?.forgetMember(origin)
    }

    private mutating func receiveOwnStoredBatches(
        _ messages: [(sequence: UInt64, batch: Batch)], _ records: inout some Records
    ) {
        for (sequence, batch) in messages where sequence > lastSequence {
            if batch.epoch >= epoch {
                guard batch == inFlight else {
                    isCopy = true
                    return
                }
                didStore(batch, sequence: sequence, &records)
                continue
            }
            // This node wrote the batch in an earlier epoch, and a crash has made it forget that.
            // The batch in flight expects an older sequence, so it can never be stored. Only that
            // makes it safe to replace the batch in flight.
            lastSequence = sequence
            inFlight = nil
            // Write the entries into the new epoch, with two exceptions. An entry up to the horizon
            // may have been deleted since, and its tombstone dropped. A splice is not needed,
            // because a member that has applied it relays the resulting record.
            for entry in batch.entries where entry.stamp > horizon && !entry.isSplice {
                clock.advance(to: entry.stamp)
                writeLocalChange(entry, &records)
            }
        }
    }

    // MARK: Changes of others

    /// Handles a live message.
    public mutating func receiveLiveBatch(_ batch: Batch, _ records: inout some Records) {
        guard !isNew, let member = members[batch.origin], !member.isLeaving else { return }
        if apply(batch, isStored: false, &records) {
            records.persist(members[batch.origin]!.cursor, of: batch.origin)
        } else {
            members[batch.origin]?.hasGap = true
        }
    }

    /// Applies a batch of a member's chain. Returns false if there is a gap: an earlier batch is
    /// missing, or this one omits entries that this node needs.
    private mutating func apply(_ batch: Batch, isStored: Bool, _ records: inout some Records)
        -> Bool
    {
        guard var member = members[batch.origin] else { return true }
        let reached = member.cursor.reached
        let mark = member.cursor.mark
        if batch.epoch < mark.epoch { return true }
        if batch.epoch > mark.epoch {
            guard mark >= batch.start.after || flaw == .gapIgnored else { return false }
            member.cursor.mark = Mark(batch.epoch, 0)
        }
        let position = member.cursor.mark.position
        guard batch.previous <= position || flaw == .gapIgnored else { return false }
        if batch.last > position, omitsNeededEntries(batch) { return false }
        // The member has restarted, and may have lost changes that only this node has. If so, this
        // node must relay them before it reports that it follows the new epoch.
        if batch.epoch > mark.epoch, reached.epoch > 0, flaw != .lostTailIgnored {
            // `start.recovered` can be compared only if this epoch directly follows the one that
            // this node had reached. It does not if this node has missed a whole epoch, or if a
            // copy has already moved `reached` into the new one. In doubt, relay.
            let isSure = batch.epoch == reached.epoch + 1
            if !isSure || reached > batch.start.recovered { scheduleRelay(&records) }
        }
        if batch.last > position {
            markBegun(upTo: Mark(batch.epoch, batch.last), of: batch.origin, &records)
        }
        member.cursor.begun = members[batch.origin]!.cursor.begun
        // Skip the entries that this node already has. In a batch that omits entries, the positions
        // of the others are unknown, so all of them are merged again.
        var known = Int(clamping: Int64(position) - Int64(batch.previous))
        if batch.filter?.omits == true, batch.last > position { known = 0 }
        for entry in batch.entries.dropFirst(max(0, known)) {
            // A member sends its unstored changes again after a crash. Skip records up to the
            // horizon, because they may have been deleted since, and their tombstones dropped.
            // Don't skip tombstones, because that of an eviction has the old stamp of its record.
            guard entry.stamp > horizon || entry.isTombstone else { continue }
            merge(entry, of: batch, &records)
        }
        if batch.last >= position {
            member.cursor.mark.position = batch.last
            if spread == nil {
                member.cursor.claim = max(member.cursor.claim, batch.claim)
                member.complete = max(member.complete, batch.complete)
            } else {
                applyStoredClaim(of: batch, isStored: isStored, into: &member, &records)
            }
            member.follows = max(member.follows, batch.following[origin] ?? 0)
            member.hasGap = false
            member.needsCopy = false
        }
        if batch.stored <= member.cursor.mark {
            member.cursor.sequence = max(member.cursor.sequence, batch.storedSequence)
        }
        invariant(member.cursor.mark >= mark, "a batch moved a cursor back")
        members[batch.origin] = member
        return true
    }

    func epoch(of origin: Origin) -> UInt32 {
        members[origin]?.cursor.reached.epoch ?? 0
    }

    mutating func markBegun(
        upTo mark: Mark, of origin: Origin, _ records: inout some Records
    ) {
        guard var cursor = members[origin]?.cursor, cursor.begun < mark else { return }
        cursor.begun = mark
        members[origin]?.cursor = cursor
        records.persist(cursor, of: origin)
    }

    // MARK: Members

    /// Whether this node still reads the origin's chain. After a removal it does so until the end.
    public func isReadingChain(of origin: Origin) -> Bool { members[origin] != nil }

    /// Asks `E` for the chain of a silent member: without live messages, a gap would go unnoticed.
    public func pollChain(of origin: Origin) -> [Output] {
        guard !isNew, let member = members[origin] else { return [] }
        return [.read(origin, after: member.cursor.sequence)]
    }

    public mutating func addMember(_ member: Origin) {
        if member != origin, members[member] == nil { members[member] = Member() }
    }

    /// Removes a member that is gone for good. Its last changes are still read from `E`, and then
    /// it is forgotten.
    public mutating func forgetMember(_ member: Origin, _ records: inout some Records) {
        guard let cursor = members[member]?.cursor else { return }
        records.persist(cursor, of: member)
        members[member]?.markRemoved()
    }
}
