import Glibc
import Monitoring
import Pools
import RedisCommands
import Safety
import ShardRuntime
import Wire

/// A command that arrives in several pieces. It is on the heap because only long commands need it.
///
/// It is safe because it owns its buffer, checks each write, and lends it only by the unsafe
/// `arguments`.
@safe final class ArrivingCommand {
    /// A command gets its own buffer once this many of its bytes have arrived, or are known to be
    /// missing.
    static var bytesMin: Int { 4096 }
    /// Capacity beyond this counts towards the memory limit of all request bodies.
    private static var firstCapacity: Int { 4 * bytesMin }

    private var buffer: UnsafeMutableRawPointer
    private(set) var capacity = ArrivingCommand.firstCapacity
    private var storedCount = 0
    private var skippedCount = 0
    private var parser = RESPRequestParser()
    private var argumentRanges = RESPArgumentRanges()
    /// Set if there was no memory for the command. Its bytes are then only counted.
    private var skipper: RESPSkipper?
    /// How many bytes had arrived when the client's sending speed was last checked.
    private var countAtLastCheck = 0
    private var tenant = Tenant.backend

    init(skipper: RESPSkipper? = nil) {
        self.skipper = skipper
        unsafe buffer = Self.resized(nil, to: Self.firstCapacity)
    }

    deinit { unsafe free(buffer) }

    var argumentCount: Int { argumentRanges.count }

    /// The arguments of a complete command. They are valid until it grows or is parsed again.
    @unsafe var arguments: RESPArguments {
        @_lifetime(borrow self) borrowing get { unsafe argumentRanges.arguments(base: buffer) }
    }

    /// Whether `bytesDue` have arrived since the last check that passed.
    func checkProgress(bytesDue: Int) -> Bool {
        let count = storedCount + skippedCount
        guard count - countAtLastCheck >= bytesDue else { return false }
        countAtLastCheck = count
        return true
    }

    func releaseMemory(in node: borrowing NodeState) {
        node.releaseBodyMemory(capacity - Self.firstCapacity, of: tenant)
    }

    /// Collects more bytes, and runs the command if they complete it. Returns how many were used.
    @inline(never)
    func receive(
        _ bytes: RawSpan, from connection: Connection, _ session: RESPSessionID,
        on shard: inout Shard
    ) -> Int {
        let count = bytes.count
        if skipper != nil { return skip(bytes, from: connection, session, on: &shard) }
        if storedCount + count > capacity {
            let grown = max(storedCount + count, 2 * capacity)
            if capacity == Self.firstCapacity { tenant = shard.tenant(of: connection) }
            guard shard.reserveBodyMemory(grown - capacity, for: tenant) else {
                let refused = refuse(for: connection, session, on: &shard)
                return refused.skip(bytes, from: connection, session, on: &shard)
            }
            unsafe buffer = Self.resized(buffer, to: grown)
            capacity = grown
        }
        append(bytes)
        let limits = shard[.redis].sessions[session].limits
        switch unsafe parser.parse(stored.bytes, limits, into: &argumentRanges) {
        case .needMore(let missing):
            shard.exemptFromTurnShare(connection, bytes: count, missing: missing)
            return count
        case .violation(let violation):
            violation.write(into: &shard[.redis].out)
            Sessions.closeAfterError(connection, on: &shard)
            return count
        case .command(let size):
            connection.turnRequests &-= 1
            let arguments = unsafe arguments
            let isDone =
                arguments.count == 0
                || Dispatch.dispatchCommand(connection, session, arguments: arguments, on: &shard)
            Sessions.clearCommandDeadline(connection)
            Sessions.flushReplies(connection, on: &shard)
            let left = storedCount - size
            let awaitsTopic = !isDone && shard[.redis].sessions[session].delay.hasWaitingPublish
            let awaitsWrite = !isDone && connection.flags.contains(.hasOrderedWrite)
            if connection.flags.contains(.awaitsCluster) || awaitsTopic || awaitsWrite {
                // The command's last byte stays in the input, so that the retry completes it again.
                storedCount = size - 1
                parser = RESPRequestParser()
                return count - left - 1
            }
            shard[.redis].sessions[session].endArrival()?.releaseMemory(in: shard.nodeState)
            return count - left
        }
    }

    private func append(_ bytes: RawSpan) {
        invariant(bytes.count <= capacity - storedCount, "a command overflows its buffer")
        let buffer = unsafe UnsafeMutableRawBufferPointer(
            start: buffer + storedCount, count: bytes.count)
        unsafe buffer.copyMemory(from: bytes.unsafeBuffer)
        storedCount += bytes.count
    }

    /// Refuses the command for lack of memory, and frees the bytes received so far. Returns what
    /// takes its place in the session, and skips the rest.
    private func refuse(
        for connection: Connection, _ session: RESPSessionID, on shard: inout Shard
    ) -> ArrivingCommand {
        let refusal: StaticString = "OOM Too many long commands are arriving at the same time"
        if !shard[.redis].sessions[session].mode.isMuted { shard[.redis].out.writeError(refusal) }
        if shard.logsRefusals {
            let caller = shard[.redis].sessions[session].context.caller
            let logged = LoggedRequest(principal: shard.principalName(caller))
            "-\(refusal)".withBytes { logged.log(ifRefusedBy: $0, for: connection, on: &shard) }
        }
        shard[.redis].sessions[session].mode.endMutedCommand()
        shard[.redis].sessions[session].multi.fail()
        ErrorCounting.countWrittenError(connection, of: nil, on: &shard)
        var skipper = RESPSkipper()
        if unsafe skipper.skip(stored) != .needMore { connection.closeAfterReply() }
        releaseMemory(in: shard.nodeState)
        let refused = ArrivingCommand(skipper: skipper)
        shard[.redis].sessions[session].beginArrival(of: refused)
        Sessions.flushReplies(connection, on: &shard)
        return refused
    }

    /// Discards the rest of a refused command. Returns how many bytes belonged to it.
    private func skip(
        _ bytes: RawSpan, from connection: Connection, _ session: RESPSessionID,
        on shard: inout Shard
    ) -> Int {
        guard connection.state == .open else { return bytes.count }
        skippedCount += bytes.count
        switch unsafe skipper?.skip(bytes.unsafeBuffer) {
        case .needMore:
            shard.exemptFromTurnShare(
                connection, bytes: bytes.count, missing: skipper?.missingBytes ?? 0)
        case .malformed, nil: connection.closeAfterReply()
        case .end(let used):
            shard[.redis].sessions[session].endArrival()?.releaseMemory(in: shard.nodeState)
            Sessions.clearCommandDeadline(connection)
            return used
        }
        return bytes.count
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
