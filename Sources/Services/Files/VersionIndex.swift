import Pools

/// Which versions the records name, which of them are on this disk, and how many bytes each user's
/// folder holds. It does no I/O and reads no clock.
struct VersionIndex {
    struct Version {
        var size = 0
        var sha256 = ""
        /// The node that wrote the record, which is asked for the bytes first. An agreed record
        /// names none.
        var origin: UInt8 = 0
        var records = 0
        /// Transfers that need the bytes, whether a record names them or not.
        var holds = 0
        var isHere = false
        /// When it last began to be missing.
        var missedMs: UInt64 = 0
        /// The folder of the last record that named it.
        var folder: Tag?
        /// The folder that pays for its bytes until they leave the disk.
        var chargedFolder: Tag?
        /// Its downloads must end, and keep it on the disk no longer.
        var isCutOff = false

        var isNeeded: Bool { records > 0 || holds > 0 && !isCutOff }

        /// Its file was replaced or deleted, and only downloads keep it on the disk.
        var isOutdated: Bool { isHere && records == 0 && holds > 0 && !isCutOff }
    }

    /// An upload that has not ended well, or not yet.
    struct Partial: Equatable {
        let folder: Tag
        /// The uploader and the path.
        let target: Tag
        let id: VersionID
        /// The version that the path had when the upload began; nil: it had no file.
        let base: VersionID?
        var size = 0
        var endsAtMs: UInt64 = 0

        /// Each also takes memory, so the quota must bound their number.
        var charge: Int { max(size, 64 << 10) }
    }

    /// How long unused bytes stay, because a download looks up the record before it holds the version.
    var graceMs: UInt64 = 2000
    /// A node that catches up may get the deletion of a rename long before the new record.
    static let graceInClusterMs: UInt64 = 60_000
    /// How long a version that other nodes must have stays before these are asked, and between two
    /// rounds of questions.
    static let foreignMs: UInt64 = 3000

    /// The most bytes of one folder's outdated versions, unless there is only one.
    var outdatedBytesMax = Int.max

    /// A bit for each group whose versions this node must have.
    private(set) var groups = UInt128.max
    private var records: [Tag: (id: VersionID, folder: Tag, size: Int)] = [:]
    private(set) var versions: [VersionID: Version] = [:]
    /// Versions on the disk that nobody needs, and from when they may be removed.
    private var unused: [VersionID: UInt64] = [:]
    /// Versions on the disk that other nodes must have, and from when these may be asked.
    private var foreign: [VersionID: UInt64] = [:]
    private var usage: [Tag: Int] = [:]
    /// By folder: the bytes of versions that wait for the sweep.
    private var unusedBytes: [Tag: Int] = [:]
    /// The versions and uploads on this disk. Folders pay, because every node knows a file's folder.
    private var disk = Pool(.files, capacity: 0)
    /// By folder, the oldest first.
    private var outdated: [Tag: [VersionID]] = [:]
    /// Broken-off uploads, by target.
    private(set) var partials: [Tag: Partial] = [:]
    private(set) var missing: Set<VersionID> = []
    private(set) var missingBytes = 0
    private(set) var storedBytes = 0
    /// For each group, how many versions the records name.
    private(set) var totals = [Int](repeating: 0, count: UInt128.bitWidth)

    var foreignCount: Int { foreign.count }

    /// About how much memory it takes: the slots of its dictionaries, and each version's checksum.
    var memoryBytes: Int {
        96 * (records.capacity + partials.capacity) + 216 * versions.capacity + 96 * versions.count
    }

    /// A record has changed. `entry` is nil if it is gone.
    mutating func applyRecordChange(
        _ key: Tag, in folder: Tag, entry: FileEntry?, origin: UInt8, nowMs: UInt64
    ) {
        let old = records.removeValue(forKey: key)
        if let entry, let id = entry.id {
            records[key] = (id, folder, entry.size)
            chargeQuota(entry.size, to: folder)
            updateVersion(id, nowMs: nowMs) {
                $0.size = entry.size
                $0.sha256 = entry.sha256
                $0.origin = origin
                $0.records = $0.records + 1
                $0.isCutOff = false
                $0.chargedFolder = folder
            }
        }
        guard let old else { return }
        chargeQuota(-old.size, to: old.folder)
        updateVersion(old.id, nowMs: nowMs) {
            $0.records -= 1
            $0.folder = old.folder
        }
    }

    /// The only way to change a version: it keeps `missing`, `unused` and the sums right.
    mutating func updateVersion(_ id: VersionID, nowMs: UInt64, _ body: (inout Version) -> Void) {
        var version = versions[id] ?? Version()
        let wasMissing = missing.remove(id) != nil
        if wasMissing { missingBytes -= version.size }
        adjustDiskUsage(for: version, sign: -1)
        if version.records > 0 { totals[id.group] -= 1 }
        let wasOutdated = version.isOutdated
        body(&version)
        if version.records > 0 { totals[id.group] += 1 }
        adjustDiskUsage(for: version, sign: 1)
        if version.records > 0, !version.isHere, isInKeptGroup(id) {
            missing.insert(id)
            missingBytes += version.size
            if !wasMissing { version.missedMs = nowMs }
        }
        unused[id] = version.isHere && !version.isNeeded ? nowMs + graceMs : nil
        let isForeign =
            version.isHere && version.records > 0 && version.holds == 0 && !isInKeptGroup(id)
        foreign[id] = isForeign ? nowMs + Self.foreignMs : nil
        versions[id] = version.isHere || version.records + version.holds > 0 ? version : nil
        guard version.isOutdated != wasOutdated, let folder = version.folder else { return }
        let ids = outdated[folder, default: []].filter { $0 != id } + (wasOutdated ? [] : [id])
        outdated[folder] = ids.isEmpty ? nil : ids
        if !wasOutdated { cutOffOldestDownloads(of: ids, nowMs: nowMs) }
    }

    private mutating func adjustDiskUsage(for version: Version, sign: Int) {
        guard version.isHere else { return }
        let bytes = sign * version.size
        storedBytes += bytes
        guard let folder = version.chargedFolder else { return }
        chargeDisk(bytes, to: folder)
        guard !version.isNeeded else { return }
        let sum = unusedBytes(in: folder) + bytes
        unusedBytes[folder] = sum == 0 ? nil : sum
    }

    /// To count outdated versions against the quota would let any slow reader stop the owner's uploads.
    private mutating func cutOffOldestDownloads(of ids: [VersionID], nowMs: UInt64) {
        var bytes = ids.reduce(0) { $0 + (versions[$1]?.size ?? 0) }
        for id in ids.dropLast() where bytes > outdatedBytesMax {
            bytes -= versions[id]?.size ?? 0
            updateVersion(id, nowMs: nowMs) { $0.isCutOff = true }
        }
    }

    func hasUnusedVersions(dueAt nowMs: UInt64) -> Bool { unused.values.contains { $0 <= nowMs } }

    /// Forgets the versions that were due at this time. The caller removes their bytes.
    mutating func takeUnusedVersions(dueAt timeMs: UInt64) -> [VersionID] {
        let due = unused.compactMap { $0.value <= timeMs ? $0.key : nil }
        for id in due { updateVersion(id, nowMs: timeMs) { $0.isHere = false } }
        return due
    }

    // MARK: Groups

    func isInKeptGroup(_ id: VersionID) -> Bool { groups >> UInt128(id.group) & 1 == 1 }

    mutating func setKeptGroups(_ wanted: UInt128, nowMs: UInt64) {
        let changed = groups ^ wanted
        groups = wanted
        guard changed != 0 else { return }
        for (id, version) in versions
        where version.records > 0 && changed >> UInt128(id.group) & 1 == 1 {
            updateVersion(id, nowMs: nowMs) { _ in }
        }
    }

    /// Versions that may go once their replicas confirm that they have them.
    func foreignVersions(dueAt nowMs: UInt64) -> [VersionID] {
        foreign.compactMap { $0.value <= nowMs ? $0.key : nil }
    }

    /// Forgets a version that its replicas have. False: it is needed here again.
    mutating func dropForeignVersion(_ id: VersionID, nowMs: UInt64) -> Bool {
        guard foreign[id] != nil else { return false }
        updateVersion(id, nowMs: nowMs) { $0.isHere = false }
        return true
    }

    // MARK: The disk

    func unusedBytes(in folder: Tag) -> Int { unusedBytes[folder, default: 0] }

    /// Whether an upload may add bytes to a disk on which files can take `freeBytes` more.
    mutating func hasDiskSpace(_ bytes: Int, for tenant: Tenant, freeBytes: Int) -> Bool {
        disk.capacity = disk.count + freeBytes
        if bytes <= 0 || disk.hasCapacity(bytes, for: tenant) { return true }
        disk.countRefusal(of: bytes, for: tenant)
        return false
    }

    private mutating func chargeDisk(_ bytes: Int, to folder: Tag) {
        if bytes > 0 {
            disk.forceAcquire(bytes, for: .user(named: folder))
        } else {
            disk.release(-bytes, from: .user(named: folder))
        }
    }

    // MARK: Quotas

    func usedBytes(in folder: Tag) -> Int { usage[folder, default: 0] }

    /// The length of the file that a key names now.
    func size(of key: Tag) -> Int { records[key]?.size ?? 0 }

    /// Counts the bytes of an upload.
    mutating func chargeQuotaAndDisk(_ bytes: Int, to folder: Tag) {
        chargeQuota(bytes, to: folder)
        chargeDisk(bytes, to: folder)
    }

    private mutating func chargeQuota(_ bytes: Int, to folder: Tag) {
        let sum = self.usedBytes(in: folder) + bytes
        usage[folder] = sum == 0 ? nil : sum
    }

    /// Returns the upload that it replaces.
    mutating func storePartialUpload(_ partial: Partial) -> Partial? {
        let replaced = takePartialUpload(partial.target)
        partials[partial.target] = partial
        chargeQuotaAndDisk(partial.charge, to: partial.folder)
        return replaced
    }

    mutating func takePartialUpload(_ target: Tag) -> Partial? {
        guard let partial = partials.removeValue(forKey: target) else { return nil }
        chargeQuotaAndDisk(-partial.charge, to: partial.folder)
        return partial
    }

    mutating func takeExpiredPartialUploads(at nowMs: UInt64) -> [Partial] {
        partials.values.filter { $0.endsAtMs <= nowMs }.compactMap { takePartialUpload($0.target) }
    }
}
