public import Journal

/// An in-memory disk with the worst behaviour that `Disk` permits.
///
/// A power cut keeps or loses each unsynced 512-byte sector independently. The same holds for file
/// sizes and directory entries. Calls fail or are cut short on demand. All randomness comes from a
/// seed.
///
/// One thread uses it at a time: a simulation is a loop.
public final class SimulatedDisk: Disk, @unchecked Sendable {
    public static let sectorBytes = 512
    /// ENOENT: the file does not exist.
    public static let noEntry: Int32 = 2

    /// A debug build copies an array a hundred times faster than it fills one.
    private static let zeros = [UInt8](repeating: 0, count: 64 << 10)

    private final class Inode {
        var bytes: [UInt8] = []
        /// The bytes as of the last sync. They always survive a power cut.
        var durable: [UInt8] = []
        /// The sectors written since the last sync.
        var dirty: Set<Int> = []
        var isDirty: Bool { !dirty.isEmpty || bytes.count != durable.count }
        /// Preallocated space also counts as used.
        var allocated = 0
    }

    private enum Entry {
        case link(String, Inode)
        case unlink(String)
        case rename(String, String, Inode)
    }

    /// Injects failures. Returns an errno, or 0 to let the call succeed.
    public typealias Fault = (DiskFailure.Call, String) -> Int32

    private var names: [String: Inode] = [:]
    private var durableNames: [String: Inode] = [:]
    /// Changes of directories that are not synced, oldest first, with their directory.
    private var pending: [(directory: String, entry: Entry)] = []
    private var open: [Int32: (inode: Inode, path: String)] = [:]
    private var nextFile: Int32 = 3
    private var random: Random
    public var fault: Fault?
    /// The size limit for all files together, in bytes.
    public var capacity = Int.max
    public private(set) var calls = 0
    public private(set) var syncs = 0

    public init(seed: UInt64) { random = Random(seed: seed) }

    /// A disk with the same files, all durable, for a test to truncate and corrupt.
    public func copy(seed: UInt64 = 0) -> SimulatedDisk {
        let other = SimulatedDisk(seed: seed)
        for (path, inode) in names {
            let twin = Inode()
            twin.bytes = inode.bytes
            twin.durable = inode.bytes
            twin.allocated = inode.allocated
            other.names[path] = twin
            other.durableNames[path] = twin
        }
        return other
    }

    // MARK: Test controls

    /// Simulates a power cut and a restart. Open files are closed.
    public func cutPower() {
        var after = durableNames
        // Any subset of the unsynced directory changes may survive. A rename is lost if the change
        // that it depends on is lost.
        for (_, entry) in pending where random.once(in: 2) {
            switch entry {
            case .link(let path, let inode): after[path] = inode
            case .unlink(let path): after[path] = nil
            case .rename(let from, let to, let inode):
                guard after[from] === inode else { continue }
                after[from] = nil
                after[to] = inode
            }
        }
        names = after
        durableNames = after
        pending = []
        open = [:]
        var seen: Set<ObjectIdentifier> = []
        for path in names.keys.sorted() {
            guard let inode = names[path], seen.insert(ObjectIdentifier(inode)).inserted,
                inode.isDirty
            else { continue }
            tear(inode)
        }
    }

    private func tear(_ inode: Inode) {
        var after = inode.durable
        if inode.bytes.count != after.count, random.once(in: 2) {
            resize(&after, inode.bytes.count)
        }
        // A file loses all of its unsynced sectors, none of them, or (most often) a random subset.
        let mood = random.below(4)
        for sector in inode.dirty.sorted() {
            let survives =
                switch mood {
                case 0: false
                case 1: true
                default: random.once(in: 2)
                }
            let from = sector * Self.sectorBytes
            let to = min(from + Self.sectorBytes, min(inode.bytes.count, after.count))
            if survives, from < to {
                after.replaceSubrange(from..<to, with: inode.bytes[from..<to])
            }
        }
        inode.bytes = after
        inode.durable = after
        inode.dirty = []
        inode.allocated = min(inode.allocated, after.count)
    }

    /// The process is killed: files are closed, and nothing is lost.
    public func kill() { open = [:] }

    public var paths: [String] { names.keys.sorted() }

    public func contents(of path: String) -> [UInt8] { names[path]?.bytes ?? [] }

    /// Creates a complete, durable file.
    public func putFile(_ path: String, _ bytes: [UInt8]) {
        let inode = Inode()
        inode.bytes = bytes
        inode.durable = bytes
        names[path] = inode
        durableNames[path] = inode
    }

    public func erase(_ path: String) {
        names[path] = nil
        durableNames[path] = nil
    }

    /// Flips one bit of a file, as a failing disk does.
    public func flip(_ path: String, bit: Int) {
        guard let inode = names[path] else { return }
        inode.bytes[bit / 8] ^= 1 << UInt8(bit % 8)
        inode.durable = inode.bytes
    }

    public var bytesUsed: Int {
        names.values.reduce(0) { $0 + max($1.bytes.count, $1.allocated) }
    }

    // MARK: Disk

    private func checkFault(_ call: DiskFailure.Call, _ path: String) throws(DiskFailure) {
        calls += 1
        if let errno = fault?(call, path), errno != 0 {
            throw DiskFailure(call, path, errno: errno)
        }
    }

    private func inode(
        _ file: DiskFile, _ call: DiskFailure.Call
    ) throws(DiskFailure) -> Inode {
        let path = open[file.number]?.path ?? ""
        try checkFault(call, path)
        guard let inode = open[file.number]?.inode else {
            throw DiskFailure(call, path, errno: 9)
        }
        return inode
    }

    public func list(_ directory: String) throws(DiskFailure) -> [String] {
        try checkFault(.list, directory)
        let prefix = directory.isEmpty ? "" : directory + "/"
        var found: Set<String> = []
        for path in names.keys where path.hasPrefix(prefix) {
            found.insert(String(path.dropFirst(prefix.count).prefix { $0 != "/" }))
        }
        return found.sorted()
    }

    public func open(_ path: String, forWriting: Bool) throws(DiskFailure) -> DiskFile {
        try checkFault(.open, path)
        guard let inode = names[path] else { throw DiskFailure(.open, path, errno: Self.noEntry) }
        return opened(inode, path)
    }

    private func opened(_ inode: Inode, _ path: String) -> DiskFile {
        nextFile += 1
        open[nextFile] = (inode, path)
        return DiskFile(nextFile)
    }

    public func create(_ path: String) throws(DiskFailure) -> DiskFile {
        try checkFault(.create, path)
        guard names[path] == nil else { throw DiskFailure(.create, path, errno: 17) }
        let inode = Inode()
        names[path] = inode
        pending.append((Self.directory(path), .link(path, inode)))
        return opened(inode, path)
    }

    public func close(_ file: DiskFile) { open[file.number] = nil }

    public func size(_ file: DiskFile) throws(DiskFailure) -> Int {
        try inode(file, .size).bytes.count
    }

    public func read(
        _ file: DiskFile, at offset: Int, into buffer: UnsafeMutableRawBufferPointer
    ) throws(DiskFailure) -> Int {
        let inode = try inode(file, .read)
        let count = max(0, min(buffer.count, inode.bytes.count - offset))
        guard count > 0 else { return 0 }
        unsafe inode.bytes.withUnsafeBytes { bytes in
            unsafe buffer.copyMemory(
                from: UnsafeRawBufferPointer(rebasing: bytes[offset..<offset + count]))
        }
        return count
    }

    public func write(
        _ file: DiskFile, at offset: Int, _ bytes: UnsafeRawBufferPointer
    ) throws(DiskFailure) {
        let path = open[file.number]?.path ?? ""
        do throws(DiskFailure) {
            let inode = try inode(file, .write)
            try grow(inode, to: offset + bytes.count, .write, path)
            unsafe store(inode, offset, bytes, bytes.count)
        } catch {
            // A part of the bytes may have been written before the failure.
            if let inode = open[file.number]?.inode, offset <= inode.bytes.count {
                let part = min(random.below(bytes.count + 1), inode.bytes.count - offset)
                unsafe store(inode, offset, bytes, part)
            }
            throw error
        }
    }

    private func store(
        _ inode: Inode, _ offset: Int, _ bytes: UnsafeRawBufferPointer, _ count: Int
    ) {
        guard count > 0 else { return }
        if offset + count > inode.bytes.count { resize(&inode.bytes, offset + count) }
        unsafe inode.bytes.withUnsafeMutableBytes { buffer in
            unsafe UnsafeMutableRawBufferPointer(rebasing: buffer[offset..<offset + count])
                .copyMemory(from: UnsafeRawBufferPointer(rebasing: bytes[..<count]))
        }
        for sector in offset / Self.sectorBytes...(offset + count - 1) / Self.sectorBytes {
            inode.dirty.insert(sector)
        }
    }

    private func grow(
        _ inode: Inode, to bytes: Int, _ call: DiskFailure.Call, _ path: String
    ) throws(DiskFailure) {
        let has = max(inode.bytes.count, inode.allocated)
        guard bytes > has else { return }
        guard bytesUsed + bytes - has <= capacity else {
            throw DiskFailure(call, path, errno: 28)
        }
        inode.allocated = bytes
    }

    private func resize(_ bytes: inout [UInt8], _ count: Int) {
        if count < bytes.count { bytes.removeLast(bytes.count - count) }
        while bytes.count < count { bytes += Self.zeros.prefix(count - bytes.count) }
    }

    public func allocate(_ file: DiskFile, bytes: Int) throws(DiskFailure) {
        let inode = try inode(file, .allocate)
        try grow(inode, to: bytes, .allocate, open[file.number]?.path ?? "")
        if bytes > inode.bytes.count { resize(&inode.bytes, bytes) }
    }

    public func truncate(_ file: DiskFile, bytes: Int) throws(DiskFailure) {
        let inode = try inode(file, .truncate)
        resize(&inode.bytes, bytes)
        inode.allocated = min(inode.allocated, bytes)
    }

    public func sync(_ file: DiskFile) throws(DiskFailure) {
        let inode = try inode(file, .sync)
        // Syncing a deleted file fails, as on the node's real disk, which detects a deleted log
        // this way.
        guard names.values.contains(where: { $0 === inode }) else {
            throw DiskFailure(.sync, open[file.number]?.path ?? "", errno: Self.noEntry)
        }
        syncs += 1
        inode.durable = inode.bytes
        inode.dirty = []
    }

    public func rename(_ path: String, to other: String) throws(DiskFailure) {
        try checkFault(.rename, path)
        guard let inode = names[path] else { throw DiskFailure(.rename, path, errno: Self.noEntry) }
        names[path] = nil
        names[other] = inode
        pending.append((Self.directory(other), .rename(path, other, inode)))
    }

    public func remove(_ path: String) throws(DiskFailure) {
        try checkFault(.remove, path)
        guard names[path] != nil else { throw DiskFailure(.remove, path, errno: Self.noEntry) }
        names[path] = nil
        pending.append((Self.directory(path), .unlink(path)))
    }

    /// Directories are implicit in paths here, so nothing is created.
    public func makeDirectory(_ path: String) throws(DiskFailure) {
        try checkFault(.makeDirectory, path)
    }

    public func syncDirectory(_ path: String) throws(DiskFailure) {
        try checkFault(.syncDirectory, path)
        for (directory, entry) in pending where directory == path {
            switch entry {
            case .link(let path, let inode): durableNames[path] = inode
            case .unlink(let path): durableNames[path] = nil
            case .rename(let from, let to, let inode):
                durableNames[to] = inode
                durableNames[from] = nil
            }
        }
        pending.removeAll { $0.directory == path }
    }

    private static func directory(_ path: String) -> String {
        path.lastIndex(of: "/").map { String(path[..<$0]) } ?? ""
    }
}
