import Glibc
public import Journal
import Keyspace
import Machine

/// An RDB file on the disk. It is read in pieces, so it may be larger than memory.
public struct DumpFile {
    public let path: String
    public let limits: RDBLimits

    public init(path: String, valueBytesMax: Int) {
        self.path = path
        limits = RDBLimits(
            valueBytesMax: valueBytesMax, keyBytesMax: Key.bytesMax,
            streamBytesMax: Self.streamBytesMax)
    }

    private static let windowBytes = 256 << 10
    /// An import holds one stream in memory at a time.
    private static let streamBytesMax = 4 << 30

    /// Passes every entry to `body`, and returns the reader with its totals. A damaged file throws
    /// where the damage is found, which may be after entries were passed on.
    public func readEntries(_ body: (RDBEntry) throws(LoadFailure) -> Void) throws(LoadFailure)
        -> RDBReader
    {
        let fd = unsafe open(path, O_RDONLY | O_CLOEXEC)
        guard fd >= 0 else { throw failure(of: "open", errno: errno) }
        defer { close(fd) }
        var reader = RDBReader(limits: limits)
        var window = [UInt8](repeating: 0, count: Self.windowBytes)
        var hasEnded = false
        while true {
            switch reader.next() {
            case .entry(let entry): try body(entry)
            case .damage(let damage): throw self.failure(damage)
            case .end where hasEnded: return reader
            case .needMore where hasEnded:
                if case .damage(let damage) = reader.finish() { throw self.failure(damage) }
                return reader
            case .end, .needMore:
                let count = unsafe Glibc.read(fd, &window, window.count)
                if count < 0, errno == EINTR { continue }
                guard count >= 0 else { throw failure(of: "read", errno: errno) }
                hasEnded = count == 0
                unsafe window.withUnsafeBytes {
                    unsafe reader.feed(UnsafeRawBufferPointer(rebasing: $0[..<count]))
                }
            }
        }
    }

    /// Reads the whole file only to check it and to count its contents.
    public func verify() throws(LoadFailure) -> RDBTotals {
        try readEntries { (_) throws(LoadFailure) in }.totals
    }

    /// Gives the file a second name. Does nothing if an earlier import has done so already.
    public func hardLink(as other: String) throws(LoadFailure) {
        guard unsafe link(path, other) != 0 else { return }
        if errno == EEXIST, isSameFile(as: other) { return }
        let code = errno
        throw LoadFailure(
            "some of \(path) can't be imported, and the file can't be kept as \(other): "
                + "\(SystemError.message(for: code)); move it away and import it with 'needletail import'"
        )
    }

    private func isSameFile(as other: String) -> Bool {
        var one = stat()
        var two = stat()
        return unsafe stat(path, &one) == 0 && stat(other, &two) == 0 && one.st_ino == two.st_ino
    }

    private func failure(_ damage: RDBDamage) -> LoadFailure {
        LoadFailure(
            "\(path), \(damage); nothing was imported: fetch it again, or move it away")
    }

    private func failure(of call: String, errno code: Int32) -> LoadFailure {
        LoadFailure("cannot \(call) \(path): \(SystemError.message(for: code))")
    }
}
