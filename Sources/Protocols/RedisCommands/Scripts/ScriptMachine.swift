public import Buffers
import CScripts
public import Keyspace
public import Machine
import Pools
import Safety
public import Wire

/// An interpreter with its memory and its stack. It serves only one principal, so scripts of other
/// principals never see the state that a script leaves behind.
///
/// It is safe because it owns the interpreter, and what lends bytes beyond a call is `@unsafe`.
@safe public final class ScriptMachine {
    /// The memory of one interpreter, with all scripts that it has compiled.
    public static let bytesMax = 64 << 20
    /// An interpreter that has grown beyond this is not kept for the next script.
    private static let keptBytesMax = 4 << 20

    /// Why the system refuses the timer that interrupts scripts; nil: it does not. Without the
    /// timer a script can hold its shard for ever, so only the admin may run scripts.
    public static var timerRefusal: SystemError? {
        let code = script_timer_refusal()
        guard code != 0 else { return nil }
        return SystemError(
            "timer_create", code,
            hint: "allow timer_create and timer_settime in the seccomp profile, or raise ulimit -i")
    }

    public let owner: Principal
    /// The value of `Scripts.generation` when this interpreter was created.
    public let generation: Int
    private let script: OpaquePointer
    private let held: HeldBytes
    /// The end of the time slice. The script then pauses, however many commands it has called.
    private var sliceEndNs: UInt64 = 0

    /// nil: there is no memory for an interpreter.
    public init?(owner: Principal, generation: Int, countedIn clientMemory: ClientMemory) {
        guard let script = unsafe script_new(Self.bytesMax) else { return nil }
        unsafe self.script = script
        self.owner = owner
        self.generation = generation
        let isUser = owner != .system && owner != .anonymous
        held = HeldBytes(countedIn: clientMemory, for: isUser ? .user(owner.rawValue) : .backend)
        guard updateMemoryCharge() else { return nil }
    }

    deinit { unsafe script_free(script) }

    var isWorthKeeping: Bool { unsafe script_bytes(script) <= Self.keptBytesMax }

    /// Counts the memory that the script uses now. False: the node has no memory for it.
    private func updateMemoryCharge() -> Bool {
        let used = unsafe script_bytes(script)
        if used == held.count { return true }
        if used < held.count {
            held.shrink(by: held.count - used)
            return true
        }
        return held.tryGrow(by: used - held.count)
    }

    public func beginScript(_ name: ScriptName, version: UInt8) {
        invariant(name.digits.count == ScriptName.count, "a script's name is not a SHA-1")
        unsafe name.digits.withUnsafeBytes { name in
            unsafe script_begin(
                script, name.baseAddress?.assumingMemoryBound(to: CChar.self), Int32(version))
        }
    }

    /// Selects the function to call when the script is a library. See `script_function`.
    public func selectFunction(_ function: [UInt8]) {
        unsafe function.withUnsafeBytes { unsafe script_function(script, $0.baseAddress, $0.count) }
    }

    public func addArgument(_ argument: RawSpan, isKey: Bool) {
        unsafe script_add(script, isKey ? 1 : 0, argument.unsafeBuffer.baseAddress, argument.count)
    }

    public enum Event {
        case callsCommand, yielded, ended
        /// The node's memory for its clients is full.
        case outOfClientMemory
    }

    public func beginSlice(ns: UInt64 = ScriptLimits.sliceNs) {
        sliceEndNs = Clock.kernelMonotonicNs() &+ ns
    }

    /// Runs the script from its beginning. The caller keeps `text` until the script has ended.
    @unsafe
    public func start(_ text: [UInt8]) -> Event {
        unsafe text.withUnsafeBytes { text in
            unsafe script_source(script, text.baseAddress, text.count)
            return resume()
        }
    }

    /// Runs until the script needs the shard or ends, or until its time slice is over.
    public func resume() -> Event {
        let state = unsafe script_run(script, sliceEndNs)
        guard updateMemoryCharge() else { return .outOfClientMemory }
        switch UInt32(state) {
        case SCRIPT_CALLS.rawValue: return .callsCommand
        case SCRIPT_YIELDED.rawValue: return .yielded
        default: return .ended
        }
    }

    /// Passes the reply to the script's command, and resumes the script.
    public func resume(reply: [UInt8]) -> Event {
        resume(replyBytes: reply.bytes)
    }

    public func resume(replyBytes reply: RawSpan) -> Event {
        unsafe script_reply(script, reply.unsafeBuffer.baseAddress, reply.count)
        return resume()
    }

    /// The command that the script waits for. Valid until the script resumes.
    @unsafe public var arguments: RESPArguments {
        @_lifetime(immortal) get { unsafe RESPArguments(packed: script_arguments(script)) }
    }
    /// Whether the script only asks if the command is permitted. The command is then not executed.
    public var isPermissionCheck: Bool { unsafe script_is_acl_check(script) != 0 }
    /// The RESP version of the command's reply.
    public var version: UInt8 { unsafe UInt8(script_version(script)) }

    /// The reply for the client.
    public var reply: [UInt8] { unsafe Array(replyBytes) }

    /// Valid until the next script begins.
    public var replyBytes: UnsafeRawBufferPointer {
        var count = 0
        let text = unsafe script_text(script, &count)
        return unsafe UnsafeRawBufferPointer(start: text, count: count)
    }

    // MARK: Texts

    public static func sha1(of text: [UInt8]) -> ScriptName {
        unsafe text.withUnsafeBytes { text in
            unsafe withUnsafeTemporaryAllocation(of: CChar.self, capacity: 41) { digits in
                unsafe script_sha1(text.baseAddress, text.count, digits.baseAddress)
                return unsafe ScriptName(digits: digits.prefix(40).map { UInt8(bitPattern: $0) })
            }
        }
    }

    /// Returns the compile error; nil if the text compiles.
    public static func compileError(in text: [UInt8]) -> String? {
        unsafe text.withUnsafeBytes { text in
            unsafe withUnsafeTemporaryAllocation(of: CChar.self, capacity: 256) { message in
                if unsafe script_compiles(text.baseAddress, text.count, message.baseAddress) != 0 {
                    return nil
                }
                let bytes = unsafe message.prefix { $0 != 0 }.map { UInt8(bitPattern: $0) }
                return String(decoding: bytes.map { $0 < 0x20 ? 0x20 : $0 }, as: UTF8.self)
            }
        }
    }
}

/// Interpreters of a shard that no script uses at the moment.
public struct IdleMachines {
    private static let countMax = 16
    private var all: [ScriptMachine] = []

    public init() {}

    public mutating func acquire(for owner: Principal, generation: Int) -> ScriptMachine? {
        all.removeAll { $0.generation != generation }
        guard let index = all.lastIndex(where: { $0.owner == owner }) else { return nil }
        return all.remove(at: index)
    }

    public mutating func release(_ machine: ScriptMachine) {
        guard machine.isWorthKeeping else { return }
        if all.count == Self.countMax { all.removeFirst() }
        all.append(machine)
    }
}

public enum ScriptLimits {
    /// How long a script runs before its shard serves others.
    public static let sliceNs: UInt64 = 250_000
    /// How long a script may run without locks. This is longer than a slice, because one script
    /// that takes locks forces other scripts to take locks too.
    public static let directNs: UInt64 = 1_000_000
    /// After this time, a running script becomes visible to SCRIPT KILL.
    public static let killableAfterMs: UInt64 = 5
    /// Every script is stopped after this time.
    public static let longestMs: UInt64 = 30_000
    /// The size limit of a script. Compiling a script blocks its shard.
    public static let textBytesMax = 1 << 20
}

/// What FUNCTION STATS shows of a function that runs.
public struct RunningFunction: Sendable {
    /// The same limits as for a command in SLOWLOG.
    private static let argumentsMax = 32
    private static let argumentBytesMax = 128

    public let arguments: [[UInt8]]
    public let startedMs: UInt64

    /// A user's keys and arguments must not be revealed to others.
    public init(_ arguments: RESPArguments, withArguments: Bool, startedMs: UInt64) {
        self.arguments = (0..<min(arguments.count, withArguments ? Self.argumentsMax : 3)).map {
            Array(arguments[$0].extracting(first: Self.argumentBytesMax))
        }
        self.startedMs = startedMs
    }
}
