public import Cluster
import Glibc
public import Journal
public import Keyspace
public import Machine
import Safety

/// What a node remembers of its cluster between two runs: one small file in `--dir`, replaced as a
/// whole.
///
/// The file describes only durable state. The records are in the shards' journals. Only this
/// source file changes it, which is why `ReplicaJournal` is here too.
public struct ClusterFile: Equatable, Sendable {
    static let name = "cluster"
    private static let signature = Array("NTLCLUS3".utf8)
    private static let signatureWithoutHistory = Array("NTLCLUS2".utf8)
    private static let olderSignature = Array("NTLCLUS1".utf8)

    /// The engine has stored all local changes up to here.
    struct Stored: Equatable {
        fileprivate(set) var mark = Mark(0, 0)
        fileprivate(set) var sequence: UInt64 = 0
        fileprivate(set) var stamp = Stamp(rawValue: 0)
    }

    /// The stamps of the last sync, of the first copy, and of the dropped tombstones.
    struct Coverage: Equatable {
        fileprivate(set) var claim = Stamp(rawValue: 0)
        fileprivate(set) var complete = Stamp(rawValue: 0)
        fileprivate(set) var reserved = Stamp(rawValue: 0)
        fileprivate(set) var copied = Stamp(rawValue: 0)
        fileprivate(set) var horizon = Stamp(rawValue: 0)
    }

    fileprivate(set) var clusterID = ""
    public fileprivate(set) var origin: Origin = 0
    /// Signs the tokens of all nodes.
    public fileprivate(set) var signingKey: [UInt8] = []
    fileprivate(set) var membership = Membership()
    /// The sequence of the membership document in the engine's stream.
    fileprivate(set) var membersSequence: UInt64 = 0
    /// The engines of removed members that NATS may still count. Each keeps a new one from getting
    /// its copy of the streams.
    fileprivate(set) var formerEngines: [String] = []

    /// The number of the last run that took part in the cluster.
    fileprivate(set) var epoch: UInt32 = 0
    /// The first full copy of the records has not arrived yet.
    public fileprivate(set) var isNew = false
    fileprivate(set) var hasPendingRelay = false
    /// The last local change that is on the disk.
    fileprivate(set) var last = Mark(0, 0)
    fileprivate(set) var stored = Stored()
    fileprivate(set) var cursors: [Origin: Cluster.Cursor] = [:]
    fileprivate(set) var coverage = Coverage()
    /// The last message of the strong log that is on the disk. Later ones have greater stamps.
    fileprivate(set) var committed = LogPosition.start
    public fileprivate(set) var committedStamp = Stamp(rawValue: 0)
    /// The history of the strong log up to `committed`.
    fileprivate(set) var history = LogHistory()
    /// The journals were synced up to here. The file would claim records that shorter ones lack.
    public fileprivate(set) var journalEnds = JournalEnds()
    /// The members have started empty engines, and this node may still lack records of the others.
    public fileprivate(set) var isRegrouping = false
    /// The cluster's options. Records of CONFIG SET override them.
    public fileprivate(set) var rules: [String] = []
    /// Identifies the directory's lock file, and so shows a copy of the directory. Empty: not known.
    fileprivate(set) var lock = ""
    /// Why this directory must not start again, and the cure; empty if it may.
    public fileprivate(set) var refusal = ""
    /// The node is the last survivor and runs as a single node. It keeps the key and the options,
    /// and tells former members of their removal.
    fileprivate(set) var isAlone = false
    /// The map, and the groups that the disk has.
    fileprivate(set) var inventory: Inventory?

    /// No later write may get a stamp up to this one.
    public var reserved: Stamp { coverage.reserved }

    /// The node belongs to a cluster. Otherwise it is the last survivor of one.
    public var isMember: Bool { !isAlone }

    /// The directory may lack the records of some groups.
    public var hasOnlyPart: Bool { inventory != nil && !isAlone }

    // MARK: New versions

    init() {}

    /// What a node begins with that another one has admitted.
    init(
        joining clusterID: String, as origin: Origin, signingKey: [UInt8], membership: Membership,
        sequence: UInt64
    ) {
        self.clusterID = clusterID
        self.origin = origin
        self.signingKey = signingKey
        self.membership = membership
        membersSequence = sequence
        isNew = true
    }

    init(
        founding clusterID: String, as origin: Origin, membership: Membership,
        _ settings: ClusterSettings
    ) {
        self.clusterID = clusterID
        self.origin = origin
        self.membership = membership
        signingKey = settings.signingKey
        rules = settings.rules()
        coverage.reserved = settings.alone?.reserved ?? reserved
    }

    private func changed(_ change: (inout ClusterFile) -> Void) -> ClusterFile {
        var file = self
        change(&file)
        return file
    }

    func with(rules: [String]) -> ClusterFile { changed { $0.rules = rules } }
    func ending(at last: Mark) -> ClusterFile { changed { $0.last = last } }
    func refusingToStart(_ reason: String) -> ClusterFile { changed { $0.refusal = reason } }

    /// The file with its positions in the old streams reset.
    func regrouped(as membership: Membership, clusterID: String) -> ClusterFile {
        var file = self
        file.clusterID = clusterID
        file.membership = membership
        file.membersSequence = 0
        file.formerEngines = []
        file.stored = Stored(stamp: stored.stamp)
        file.cursors = [:]
        file.hasPendingRelay = true
        file.committed = .start
        file.history = LogHistory()
        file.isRegrouping = true
        file.inventory = inventory?.regrouped
        return file
    }

    /// The file of a cluster's last survivor.
    func withoutOtherMembers(at wallMs: Int64) -> ClusterFile {
        var file = self
        for other in membership.origins where other != origin {
            file.membership.remove(other, at: wallMs)
        }
        file.clusterID = ClusterID(clusterID).next(for: file.membership, tag: "\(origin)")
        file.cursors = [:]
        file.isAlone = true
        file.inventory = nil
        return file
    }

    fileprivate mutating func recordSync(_ point: Replica.SyncPoint, last: Mark, ends: JournalEnds)
    {
        coverage.claim = point.claim
        coverage.complete = point.complete
        coverage.reserved = point.reserved
        self.last = last
        journalEnds = ends
    }

    // MARK: Starting again

    /// The state at startup. Cursors are saved after their records, so the disk may hold records
    /// beyond a cursor, up to the end of each followed epoch.
    var recovered: Replica.Recovered {
        var found = Replica.Recovered()
        found.last = last
        found.stored = stored.mark
        found.storedSequence = stored.sequence
        found.cursors = isNew ? [:] : cursors
        found.point = Replica.SyncPoint(
            claim: coverage.claim, complete: coverage.complete, reserved: reserved)
        found.copied = coverage.copied
        found.horizon = coverage.horizon
        found.isNew = isNew
        found.hasPendingRelay = hasPendingRelay || isNew && !cursors.isEmpty
        found.repeats = !isNew && epoch > 1
        found.inventory = inventory
        return found
    }

    // MARK: The file

    private var packed: [UInt8] {
        var packer = Packer()
        packer.put(clusterID)
        packer.put(origin)
        packer.put(signingKey)
        packer.put(membership.packed)
        packer.put(membersSequence)
        packer.put(epoch)
        packer.put(isNew)
        packer.put(hasPendingRelay)
        packer.put(last)
        packer.put(stored.mark)
        packer.put(stored.sequence)
        packer.put(stored.stamp)
        packer.put(UInt32(cursors.count))
        for (origin, cursor) in cursors.sorted(by: { $0.key < $1.key }) {
            packer.put(origin)
            packer.put(cursor)
        }
        for stamp in [
            coverage.claim, coverage.complete, reserved, coverage.copied, coverage.horizon,
        ] { packer.put(stamp) }
        packer.put(committed.sequence)
        packer.put(committedStamp)
        history.pack(into: &packer)
        packer.put(isRegrouping)
        packer.put(texts: rules)
        packer.put(lock)
        packer.put(refusal)
        packer.put(isAlone)
        packer.put(texts: formerEngines)
        packer.put(committed.hash)
        packer.put(journalEnds.epoch)
        packer.put(UInt32(journalEnds.positions.count))
        for position in journalEnds.positions { packer.put(position) }
        inventory?.pack(into: &packer)
        return Self.appendingChecksum(to: Self.signature + packer.bytes)
    }

    private static func appendingChecksum(to bytes: [UInt8]) -> [UInt8] {
        var packer = Packer()
        packer.bytes = bytes
        packer.put(checksum(of: bytes.bytes))
        return packer.bytes
    }

    private init?(packed bytes: [UInt8]) {
        let body = Array(bytes.dropLast(MemoryLayout<UInt32>.size))
        let hasHistory = body.starts(with: Self.signature)
        guard hasHistory || body.starts(with: Self.signatureWithoutHistory),
            Self.appendingChecksum(to: body) == bytes
        else { return nil }
        var from = Unpacker(body[Self.signature.count...])
        clusterID = from.readText()
        origin = from.read(Origin.self)
        signingKey = from.readBytes()
        guard let membership = Membership(packed: from.readBytes()) else { return nil }
        self.membership = membership
        membersSequence = from.read(UInt64.self)
        epoch = from.read(UInt32.self)
        isNew = from.readFlag()
        hasPendingRelay = from.readFlag()
        last = from.readMark()
        stored.mark = from.readMark()
        stored.sequence = from.read(UInt64.self)
        stored.stamp = from.readStamp()
        for _ in 0..<from.readCount(bytesMin: 41) {
            let origin = from.read(Origin.self)
            cursors[origin] = from.readCursor()
        }
        coverage.claim = from.readStamp()
        coverage.complete = from.readStamp()
        coverage.reserved = from.readStamp()
        coverage.copied = from.readStamp()
        coverage.horizon = from.readStamp()
        committed.sequence = from.read(UInt64.self)
        committedStamp = from.readStamp()
        history = hasHistory ? LogHistory(from: &from) : LogHistory(knownAfter: committedStamp)
        isRegrouping = from.readFlag()
        rules = from.readTexts()
        lock = from.readText()
        refusal = from.readText()
        isAlone = from.readFlag()
        formerEngines = from.readTexts()
        committed.hash = from.read(UInt64.self)
        journalEnds.epoch = from.read(UInt64.self)
        journalEnds.positions = (0..<from.readCount(bytesMin: 8)).map { _ in
            from.read(UInt64.self)
        }
        if from.remainingBytes > 0 {
            guard let inventory = Inventory(from: &from) else { return nil }
            self.inventory = inventory
        }
        guard from.isValid, from.remainingBytes == 0, origin > 0 else { return nil }
    }

    /// nil: the node never belonged to a cluster.
    public static func read(in directory: String) throws(SystemError) -> ClusterFile? {
        let path = directory + "/" + name
        let bytes: [UInt8]
        do throws(SystemError) { bytes = try FileBytes.read(path, followsLink: false) } catch {
            guard error.code == ENOENT else { throw error }
            return nil
        }
        guard !bytes.starts(with: olderSignature) else {
            throw SystemError(
                "read \(path)", EPROTO,
                hint: "it was made by \(Damage.olderVersion); take a backup with that version, "
                    + "and restore it into an empty --dir with this one")
        }
        guard let file = ClusterFile(packed: bytes) else {
            throw SystemError(
                "read \(path)", EBADMSG,
                hint: "the file is damaged, or of a later version; \(Damage.replaceMember)")
        }
        return file
    }

    /// Replaces the file. It is on the disk when this returns.
    func write(in directory: String) throws(SystemError) {
        try FileBytes.replace(directory + "/" + Self.name, with: packed)
    }

    static func remove(in directory: String) { _ = unsafe unlink(directory + "/" + name) }
}

/// The journal as `Replica` sees it. Records go to the shards, and everything else into the
/// cluster's file at the next sync.
struct ReplicaJournal: Records {
    /// The state that the next sync will save.
    private(set) var next: ClusterFile
    /// The state that the file has now.
    private(set) var written: ClusterFile
    /// The state that the file has once the writes in progress have ended.
    private(set) var latest: ClusterFile
    /// The records to merge, for each shard.
    private var merges: [[Entry]]
    private var hasMerges = false
    /// The guards to merge, which go before those records.
    private var guards: [Entry] = []
    /// A stamp of the strong log that covers all guards of this node. See `GuardOrder`.
    private(set) var guardStamp: Stamp
    /// The stamp up to which the strong log was last skipped, until the shards are told.
    private var skippedStamp: Stamp?
    /// A proposal has brought a record that is no guard.
    private var hasStrongWrites = false
    /// The time of day in the last proposal; 0: this run has seen none.
    private(set) var agreedTimeMs: Int64 = 0
    /// This node has begun to follow a new epoch of a member. The file must record that before any
    /// record of the epoch is merged.
    private var isEpochNew = false
    private(set) var mergedCount: UInt64 = 0
    private var horizon: Stamp?
    /// The strong log's growth since the last trim, and the threshold for the next trim.
    private(set) var untrimmedBytes = 0
    private var trimmableSequence: UInt64 = 0
    /// Maps from the strong log that the replica has not adopted yet.
    private var maps: [Placement] = []
    /// A record was merged that this node may not have to keep.
    private var hasLeftovers = false
    /// Under a map, the newest stamp that was merged for each lease. See
    /// `Leases.recordChanges`.
    private(set) var newestMerged: [Int?: Stamp] = [:]
    /// How far copies have brought each group in the strong log, while the node still needs other
    /// copies before it can skip to there. nil stands for the tables that are not spread.
    private var copiedStamps: [Int?: Stamp] = [:]

    init(_ file: ClusterFile, shards: Int) {
        next = file
        written = file
        latest = file
        guardStamp = file.committedStamp
        skippedStamp = guardStamp
        merges = Array(repeating: [], count: shards)
    }

    /// Merges a record of a chain or a copy.
    mutating func merge(_ entry: Entry) {
        if entry.isAgreed, !entry.isTombstone, hasPassedInStrongLog(entry) { return }
        enqueue(entry)
    }

    /// Whether the strong log has brought this node the record, and any later change of it. The
    /// sender may be behind, and this node may have dropped the tombstone that would stop the record.
    /// While the nodes regroup, each may have records that the others' log has lacked.
    private func hasPassedInStrongLog(_ entry: Entry) -> Bool {
        let group = next.inventory?.map.group(of: entry)
        if let group, next.inventory?.whole.has(group) != true { return false }
        let passed = max(next.committedStamp, copiedStamps[group] ?? next.committedStamp)
        return !next.isRegrouping && entry.stamp <= passed
    }

    /// Call once a copy has replaced the agreed records that it covers.
    mutating func didReplaceRecords(coveredBy copy: CopyCoverage) {
        guard copy.hasUnspreadTables else { return }
        for group in [nil] + copy.groups.map(Optional.some) {
            copiedStamps[group] = max(copy.stamp, copiedStamps[group] ?? copy.stamp)
        }
    }

    private mutating func enqueue(_ entry: Entry) {
        guard let shard = shard(of: entry) else { return }
        if entry.isGuard {
            guards.append(entry)
        } else {
            merges[shard].append(entry)
            hasMerges = true
        }
        mergedCount += 1
        guard next.inventory != nil else { return }
        if Self.isLogPartWithoutTable(entry) { hasLeftovers = true }
        let group = next.inventory?.map.group(of: entry)
        newestMerged[group] = max(entry.stamp, newestMerged[group] ?? entry.stamp)
    }

    /// Merges a record of the strong log, which every member reads whole, unless it is for others.
    private mutating func merge(committed entry: Entry) {
        guard let map = next.inventory?.map else { return enqueue(entry) }
        let keeps = ([map] + maps).map { $0.isEntryKept(entry, by: next.origin) }
        guard keeps.contains(true) else { return }
        if keeps.contains(false) { hasLeftovers = true }
        enqueue(entry)
    }

    static func isLogPartWithoutTable(_ entry: Entry) -> Bool {
        unsafe entry.key.isEmpty && !entry.isTombstone
            && entry.value.withUnsafeBytes {
                unsafe JournalRecord(encoded: $0)?.table.elementsEqual("_logs".utf8) == true
            }
    }

    func group(of entry: Entry, under map: Placement) -> Int? { map.group(of: entry) }

    mutating func persist(_ inventory: Inventory) {
        invariant(inventory.map.number >= next.inventory?.map.number ?? 0, "the map went back")
        next.inventory = inventory
    }

    func shard(of entry: Entry) -> Int? {
        Self.slot(of: entry.value).map {
            Slot.shard(ofGroup: Slot.group(of: $0), shards: merges.count)
        }
    }

    private static func slot(of record: [UInt8]) -> UInt16? {
        unsafe record.withUnsafeBytes { unsafe JournalRecord(encoded: $0)?.slot }
    }

    mutating func commitOwnChange(_ entry: Entry) { merge(entry) }

    mutating func persist(_ cursor: Cluster.Cursor, of origin: Origin) {
        if cursor.reached.epoch > latest.cursors[origin]?.begun.epoch ?? 0 { isEpochNew = true }
        next.cursors[origin] = cursor
    }

    mutating func dropCursor(of origin: Origin) { next.cursors[origin] = nil }
    mutating func persistRelay(isPending: Bool) { next.hasPendingRelay = isPending }

    mutating func persistFirstCopyComplete(upTo complete: Stamp) {
        next.isNew = false
        next.coverage.copied = complete
    }

    mutating func persistStoredMark(_ mark: Mark, sequence: UInt64) {
        next.stored.mark = mark
        next.stored.sequence = sequence
    }

    mutating func dropTombstones(upTo stamp: Stamp) {
        next.coverage.horizon = stamp
        next.history.forgetRuns(before: stamp)
        horizon = stamp
    }

    // MARK: The members

    /// The engines of removed members are remembered if they are the cluster's own.
    mutating func adopt(_ membership: Membership, sequence: UInt64, hasOwnEngine: Bool) {
        let gone = next.membership.members.filter { membership[$0.origin] == nil }
        if hasOwnEngine { next.formerEngines += gone.map(\.engineName) }
        next.membership = membership
        next.membersSequence = sequence
    }

    mutating func didRemoveEngine(named name: String) {
        next.formerEngines.removeAll { $0 == name }
    }

    /// False: the addresses were known.
    mutating func updateAddresses(of member: Membership.Member) -> Bool {
        next.membership.updateAddresses(of: member)
    }

    /// Later strong writes and guards come after these stamps.
    mutating func endRegrouping(after stamps: [Stamp]) {
        next.isRegrouping = false
        next.committedStamp = stamps.reduce(next.committedStamp, max)
        didSkipLog()
    }

    /// The log's position has moved without proposals, so any guard may lie before it.
    private mutating func didSkipLog() {
        guardStamp = next.committedStamp
        skippedStamp = guardStamp
    }

    mutating func takeSkippedStamp() -> Stamp? { skippedStamp.take() }

    // MARK: The file

    mutating func beginEpoch() {
        next.epoch += 1
        invariant(written.epoch == next.epoch, "an epoch began before it was saved")
    }

    mutating func recordLock(_ identity: String) { next.lock = identity }
    mutating func recordChainEnd(_ mark: Mark) { next.last = mark }
    mutating func recordStoredChanges(upTo stamp: Stamp) { next.stored.stamp = stamp }

    /// Returns the version to save. `file` is what `next` was when the sync began.
    mutating func didSyncShards(
        since file: ClusterFile, point: Replica.SyncPoint, last: Mark, ends: JournalEnds
    ) -> ClusterFile {
        var file = file
        file.recordSync(point, last: last, ends: ends)
        next.recordSync(point, last: last, ends: ends)
        return addingNewEpochs(to: file)
    }

    /// Returns the file as it is to be written.
    mutating func willSave(_ file: ClusterFile) -> ClusterFile {
        latest = file
        for (origin, cursor) in file.cursors {
            latest.cursors[origin]?.begun = Mark(cursor.reached.epoch, .max)
        }
        return latest
    }

    mutating func didEndWrite(_ outcome: ClusterFileWriter.Outcome, isLast: Bool) {
        if outcome.failure == nil { written = outcome.file }
        if isLast { latest = written }
    }

    /// Adds the epochs that this node has begun to follow since `file`, and no other changes.
    func addingNewEpochs(to file: ClusterFile) -> ClusterFile {
        let lacksEpoch = next.cursors.contains { origin, cursor in
            cursor.reached.epoch > file.cursors[origin]?.reached.epoch ?? 0
        }
        guard lacksEpoch else { return file }
        var file = file
        // Save the members too. At the next start, a cursor without a member would look like a
        // removed member.
        file.membership = next.membership
        file.membersSequence = next.membersSequence
        file.formerEngines = next.formerEngines
        for (origin, cursor) in next.cursors {
            file.cursors[origin, default: Cluster.Cursor()].begun = Mark(cursor.reached.epoch, .max)
        }
        if next.hasPendingRelay { file.hasPendingRelay = true }
        return file
    }

    /// The file with this node's next epoch, and no other changes.
    var withNextEpoch: ClusterFile {
        var file = latest
        file.epoch = next.epoch + 1
        if next.hasPendingRelay { file.hasPendingRelay = true }
        return file
    }

    // MARK: What has come since the last call

    /// The version that must be on the disk before the merges.
    mutating func takeFileWithNewEpochs() -> ClusterFile? {
        exchange(&isEpochNew, with: false) ? addingNewEpochs(to: latest) : nil
    }

    mutating func takeMerges() -> [[Entry]] {
        guard exchange(&hasMerges, with: false) else { return [] }
        let empty: [[Entry]] = Array(repeating: [], count: merges.count)
        return exchange(&merges, with: empty)
    }

    mutating func takeGuards() -> [Entry] { exchange(&guards, with: []) }
    mutating func takeHorizon() -> Stamp? { horizon.take() }
    mutating func takeMaps() -> [Placement] { exchange(&maps, with: []) }
    mutating func takeLeftovers() -> Bool { exchange(&hasLeftovers, with: false) }
    mutating func takeStrongWrites() -> Bool { exchange(&hasStrongWrites, with: false) }
    mutating func forgetNewestMerged() { newestMerged.removeAll(keepingCapacity: true) }
}

extension ReplicaJournal: GroupRecords {
    var position: LogPosition { next.committed }

    /// Whether this node has come as far in the log as these members.
    func hasAppliedStrongLog(upTo sequences: [Origin: UInt64]) -> Bool {
        sequences.values.allSatisfy { $0 <= sequence }
    }

    /// False: too little of the log lies before this sequence.
    mutating func trimStrongLog(before first: UInt64) -> Bool {
        guard first >= trimmableSequence else { return false }
        untrimmedBytes = 0
        return true
    }

    mutating func apply(_ proposal: Proposal, at position: LogPosition) {
        for entry in proposal.entries.dropLast() {
            if let map = entry.map { maps.append(map) } else { merge(committed: entry) }
        }
        if untrimmedBytes < StrongLog.trimEveryBytes { trimmableSequence = position.sequence }
        // The engine stores a subject and headers with each message.
        untrimmedBytes += StrongLog.bytes(of: proposal.entries) + 200
        advance(to: position, stamp: proposal.entries.last?.stamp)
        if let stamp = proposal.entries.last?.stamp {
            next.history.recordProposal(stamp: stamp, epoch: proposal.id.epoch)
        }
        if let timeMs = proposal.entries.last?.proposalTimeMs { agreedTimeMs = timeMs }
        let guardCount = proposal.entries.count(where: \.isGuard)
        if guardCount > 0 { guardStamp = next.committedStamp }
        if proposal.entries.count > guardCount + 1 { hasStrongWrites = true }
    }

    /// Takes only the log's position and history from the copy. The records came with the full copy
    /// of all tables.
    mutating func replace(with copy: GroupCopy) {
        advance(to: copy.position, stamp: copy.entries.last?.stamp)
        next.history = copy.history
        didSkipLog()
    }

    private mutating func advance(to position: LogPosition, stamp: Stamp?) {
        invariant(position.sequence > sequence, "the strong log was applied twice")
        next.committed = position
        next.committedStamp = max(next.committedStamp, stamp ?? next.committedStamp)
    }
}
