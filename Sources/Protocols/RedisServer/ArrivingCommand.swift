import Glibc
import Pools
import Safety
import Wire

/// A command that arrives in several pieces. It is on the heap because only long commands need it.
///
/// It is safe because it owns its buffer, checks each write, and lends it only by the unsafe
/// `arguments`.
@safe final class ArrivingCommand {
    private var buffer: UnsafeMutableRawPointer
    private(set) var capacity: Int
    private var storedCount = 0
    private var skippedCount = 0
    private var parser = RESPRequestParser()
    private var argumentRanges = RESPArgumentRanges()
    /// Set if there was no memory for the command. Its bytes are then only counted.
    private(set) var skipper: RESPSkipper?
    /// The value of `count` when the client's sending speed was last checked.
    var countAtLastCheck = 0
    var tenant = Tenant.backend

    init(capacity: Int, skipper: RESPSkipper? = nil) {
        self.capacity = capacity
        self.skipper = skipper
        unsafe buffer = Self.resized(nil, to: capacity)
    }

    deinit { unsafe free(buffer) }

    /// How many bytes have arrived.
    var count: Int { storedCount + skippedCount }

    var argumentCount: Int { argumentRanges.count }

    /// The arguments of a complete command. They are valid until it grows or is parsed again.
    @unsafe var arguments: RESPArguments {
        @_lifetime(borrow self) borrowing get { unsafe argumentRanges.arguments(base: buffer) }
    }

    func grow(to capacity: Int) {
        invariant(capacity > self.capacity, "the buffer of a command shrinks")
        unsafe buffer = Self.resized(buffer, to: capacity)
        self.capacity = capacity
    }

    func append(_ bytes: RawSpan) {
        invariant(bytes.count <= capacity - storedCount, "a command overflows its buffer")
        let buffer = unsafe UnsafeMutableRawBufferPointer(
            start: buffer + storedCount, count: bytes.count)
        unsafe buffer.copyMemory(from: bytes.unsafeBuffer)
        storedCount += bytes.count
    }

    func parse(_ limits: RESPLimits) -> RESPRequestParser.Step {
        unsafe parser.parse(stored.bytes, limits, into: &argumentRanges)
    }

    /// Keeps only the first bytes. The next `parse` starts at the beginning.
    func rewind(to count: Int) {
        checkIndex(count, count: storedCount)
        storedCount = count
        parser = RESPRequestParser()
    }

    /// Moves a skipper past the stored bytes.
    func skipStoredBytes(with skipper: inout RESPSkipper) -> RESPSkipper.Step {
        unsafe skipper.skip(stored)
    }

    /// Discards more bytes. nil: the command was not refused.
    func skipIfRefused(_ bytes: RawSpan) -> RESPSkipper.Step? {
        skippedCount += bytes.count
        return unsafe skipper?.skip(bytes.unsafeBuffer)
    }

    private var stored: UnsafeRawBufferPointer { unsafe .init(start: buffer, count: storedCount) }

    /// Uses `realloc`, which remaps the pages of a large block. Copying megabytes would block the
    /// shard.
    private static func resized(
        _ buffer: UnsafeMutableRawPointer?, to capacity: Int
    ) -> UnsafeMutableRawPointer {
        guard let block = unsafe realloc(buffer, capacity) else {
            invariantBroken("no memory for a command of \(capacity) bytes")
        }
        return unsafe block
    }
}
