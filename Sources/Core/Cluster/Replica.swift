import Safety
public import Keyspace

/// Keeps the eventual tables of one node equal to those of all others.
///
/// A node commits a write on its own disk and replies. It then sends the write to the others twice:
/// at once in a live message, which may be lost, and a little later in the stream `E`. A node that
/// misses a live message reads `E`. Both carry the same chain of changes, which its origin numbers,
/// so a node can detect a gap. Records are merged by stamp, so order and duplicates do not matter.
///
/// Stamps track how far replication has come. A member's *claim* covers its own writes. Once this
/// node has each member's writes on disk up to that member's claim, it is *complete* up to the
/// lowest claim. The *horizon* is the stamp up to which every member is complete. Tombstones up to
/// the horizon can be dropped, because no member has an older record left.
///
/// Under a map all of this holds for the groups that are whole on the node. See `Inventory`.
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
        /// A relay or a copy was begun but never finished.
        public var hasPendingRelay = false
        /// The host will read local changes that `E` may lack from the disk, and write them again.
        /// They are not in `unstored`.
        public var repeats = false
        /// nil: the node knows of no map.
        public var inventory: Inventory?

        public init() {}
    }

    struct Member {
        var cursor = Cursor()
        var complete = Stamp(rawValue: 0)
        /// Under a map: a claim that counts once `E` has the chain up to its mark.
        var pending: (claim: Stamp, complete: Stamp, mark: Mark)?
        /// The epoch of this node that the member follows.
        var follows: UInt32 = 0
        /// This node has read the member's chain in an earlier run.
        var isOriginal = false
        /// The deadline for a reply from `E`.
        var readingUntilMs: Int64 = 0
        var hasGap = false
        /// Missing changes are no longer in `E`.
        var needsCopy = false
        /// The member was removed. It is forgotten once its last changes are read.
        private(set) var isLeaving = false

        /// Marks the member as removed, and reads its whole chain again. This node has skipped late
        /// batches of earlier epochs, because it expected the member to resend them.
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

        /// Writes from outside the chains are covered only up to this stamp. Called before
        /// `advanceClaim`.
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
    /// About 4 MB for one request, which leaves the link capacity for other live messages.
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
    /// The stamp up to which the copies that this node received were complete. Without it, an
    /// up-to-date new member could not give a copy to a member that needs one to continue.
    var copied = Stamp(rawValue: 0)
    /// The last durable sync point.
    private(set) var safe: SyncPoint
    /// All writes that `safe.claim` covers are at or before this position.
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
    /// The last sequence that was read or written. The next append expects it.
    private var lastSequence: UInt64
    /// The batch on its way to `E`. It is resent unchanged until the outcome is known.
    private var inFlight: Batch?
    private var lastStoredMs: Int64 = 0
    /// When to resend the append if no reply comes.
    private var appendDueMs: Int64 = 0
    /// No batch of an earlier epoch can reach `E` any more, and all that reached it have been read.
    public private(set) var isFenced = false
    /// Another process has written this node's chain, in this epoch or a later one. So this node
    /// runs on a backup or a clone, and the host must stop it.
    public private(set) var isCopy = false

    /// Records that others may lack go into this node's chain again, as the host reads them.
    private enum Relay: Equatable {
        case none, wanted, running
        /// A relay is running, and another must follow it.
        case again
        /// The last relayed record has this position, and `E` does not have it yet.
        case sent(UInt64)
    }
    private var relay = Relay.none
    /// The members' epochs that this node reports following, from position `followingAt` on. They
    /// do not change during a relay.
    private var following: [Origin: UInt32] = [:]
    private var followingAt: UInt64 = 0
    /// Local changes from before this start are still being read from the disk.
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
    /// Unstored changes of this size are stored at once. Otherwise the pause between two batches
    /// would limit the rate of writes.
    private static let fullBytes = 256 << 10
    /// A node without changes sends an empty batch this often.
    public var heartbeatMs: Int64 = 500

    /// A new node accepts no changes and no writes until it has its first copy.
    public internal(set) var isNew: Bool
    public internal(set) var horizon = Stamp(rawValue: 0)
    /// Tombstones up to here were dropped in this run. It lags behind a horizon that a copy brought.
    private(set) var dropped = Stamp(rawValue: 0)
    /// A relay brings old tombstones that a complete member may lack. So a stamp becomes the
    /// horizon only when all members have also passed the claims that followed those relays.
    private var nextHorizon: (stamp: Stamp, newestClaim: Stamp)?
    /// The host drops agreed tombstones only up to here. Such a tombstone also beats plain writes
    /// with later stamps, and those can arrive again until the horizon has passed them too.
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

    /// Whether this node has the writes of a stamp's origin, up to that stamp. `mark` is a later
    /// position in the origin's chain, if one is known. True for an origin that is not a member,
    /// because it sends nothing more.
    public func hasWrites(upTo stamp: Stamp, before mark: Mark?) -> Bool {
        guard let cursor = members[stamp.origin]?.cursor else { return true }
        return cursor.claim >= stamp || mark.map { cursor.mark >= $0 } ?? false
    }

    /// Whether this node has all changes of the living members, as far as it knows. A dead member
    /// may be the only one that has its last changes.
    public func isCaughtUp(with living: Set<Origin>) -> Bool {
        !isNew
            && members.allSatisfy {
                !$0.value.hasGap && !$0.value.needsCopy || !living.contains($0.key)
            }
    }

    /// Begins an epoch. Its number must be greater than all before, and on disk already.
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
            // An origin that is no longer a member was removed while this node was down, or just
            // before.
            self.members[member, default: Member()].cursor = cursor
            self.members[member]?.isOriginal = true
            if !members.contains(member) { self.members[member]?.markRemoved() }
        }
        if flaw != .stampsReused { clock.advance(to: newestClaim) }
    }

    // MARK: Writes of this node

    /// The stamp of a write made now; nil when a sync has to reserve more first.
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

    /// The host has written the last record of a relay.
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
        // The horizon must not pass records that this node has still to read, or to send again.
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

    /// Whether this node has got back all changes that it lost in its last crash and that others
    /// had. A member reports following this epoch only after sending what it had from the previous
    /// one.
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

    /// Sends a member a batch at the next tick, which shows it any gap.
    public mutating func sendHeartbeatAtNextTick(to member: Origin) {
        lastPublishedMs = .min / 2
        spread?.unsent[member]?.sentMs = .min / 2
    }

    /// The members whose chains have a gap here, each with the mark before the gap.
    public var gaps: [Origin: Mark] {
        members.compactMapValues { $0.hasGap ? $0.cursor.mark : nil }
    }

    /// Republishes changes that a member missed and that `E` lacks, for example while there is no
    /// majority. They are not filtered, because the member may have a newer map.
    public func resendChanges(after mark: Mark, to member: Origin) -> [Output] {
        // Changes older than the queue of unstored changes have to be read from `E` first.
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
            // The first batch of an epoch is stored even if it is empty: it fences off late batches
            // of earlier epochs.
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
            // The origin has all of its own changes. If it is silent, another member may have
            // enough of them.
            let others = members.keys.sorted()
            let turn = Int(now / Replica.replyWaitMs) % (others.count + 1)
            outputs.append(.requestCopy(of: turn < others.count ? others[turn] : member))
        } else if state.hasGap || state.isLeaving {
            outputs.append(.read(member, after: state.cursor.sequence))
            if state.isLeaving {
                // The reply is not needed: the next read shows what was stored.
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

    /// The highest stamp that this node has merged, or may have given before its start.
    public var newestStamp: Stamp { clock.last }

    /// Records that the host's clock has advanced to this stamp.
    public mutating func advanceClock(to stamp: Stamp) { clock.advance(to: stamp) }

    /// The highest claim of any member. A new node's writes must come after it, because the others
    /// may count themselves complete up to there.
    public var newestClaim: Stamp {
        members.values.reduce(max(safe.claim, copied)) { max($0, $1.cursor.claim) }
    }

    private mutating func advanceHorizon(_ records: inout some Records) {
        // A gainer needs the tombstones that meet the late pieces of its copy.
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

    /// Called when `stamp` has become the horizon. Every member has read the strong log up to
    /// there, and has made a claim since. So the claims cover all plain writes to the tables that
    /// were ordered by then.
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
            // The subject has a newer message: this same batch, or one from before the last crash.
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

    /// Handles an origin's messages read from `E`, in order. They may come from a lagging server.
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
                // The gaps of a removed member will never be filled, and it may not have recovered
                // these entries.
                for entry in batch.entries where entry.stamp > horizon {
                    // Skip a splice that the claim covers. It was already applied or sent whole, or
                    // was lost in a crash.
                    if entry.isSplice, entry.stamp <= member.cursor.claim { continue }
                    merge(entry, of: batch, &records)
                }
            } else if !apply(batch, isStored: true, &records) {
                // `E` gets the whole chain, so a gap means that the missing changes were trimmed.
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
            // This node wrote the batch, then lost it in a crash. The batch in flight expects
            // another sequence and can no longer be stored. Only now is it safe to change that
            // batch.
            lastSequence = sequence
            inFlight = nil
            // Skip entries up to the horizon: they may have been deleted since, and their
            // tombstones dropped. Skip splices: a member that has applied one relays its result.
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

    /// Applies a batch of a member's chain. False: an earlier batch is missing.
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
        // The member lost changes that perhaps only this node has. Relay them in our chain before
        // announcing there that we follow the new epoch.
        if batch.epoch > mark.epoch, reached.epoch > 0, flaw != .lostTailIgnored {
            // We cannot know what the member recovered in an epoch that we never saw. If a copy has
            // begun the new epoch, `reached` no longer shows what we had of the old one.
            let isSure = batch.epoch == reached.epoch + 1
            if !isSure || reached > batch.start.recovered { scheduleRelay(&records) }
        }
        if batch.last > position {
            markBegun(upTo: Mark(batch.epoch, batch.last), of: batch.origin, &records)
        }
        member.cursor.begun = members[batch.origin]!.cursor.begun
        // The entries of a filtered batch have no positions, so known ones are merged again.
        var known = Int(clamping: Int64(position) - Int64(batch.previous))
        if batch.filter?.omits == true, batch.last > position { known = 0 }
        for entry in batch.entries.dropFirst(max(0, known)) {
            // A member repeats its unstored changes after a crash. A record up to the horizon may
            // have been deleted since, and its tombstone dropped. An eviction has its record's old
            // stamp.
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

    /// Whether this node still reads what the origin has written.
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
