import Buffers
import Keyspace
import Machine
import Synchronization
import Wire

/// One execution of a script, either direct (without locks) or as a command of a transaction.
@safe final class ScriptRun {
    let machine: ScriptMachine
    let text: ScriptText
    let mayWrite: Bool
    let mayAdminister: Bool
    /// The context of the script's commands. SELECT changes it for the rest of the script.
    var context: RESPContext
    let startedMs: UInt64
    /// The command that the script waits for, and whether it has been sent.
    var calls: CommandFacts? = nil
    var isSent = false
    /// The event that stopped a direct run. The transaction that takes over handles it first.
    var unhandled: ScriptMachine.Event? = nil

    private let state: UnsafeMutablePointer<NodeState>
    private let kills: Int
    private(set) var hasWritten = false
    private var isCounted = false
    private var isOverdue = false

    init(
        _ machine: ScriptMachine, _ text: ScriptText, _ context: RESPContext, mayWrite: Bool,
        mayAdminister: Bool, atMs startedMs: UInt64,
        state: UnsafeMutablePointer<NodeState>
    ) {
        self.machine = machine
        self.text = text
        self.context = context
        self.mayWrite = mayWrite
        self.mayAdminister = mayAdminister
        self.startedMs = startedMs
        unsafe self.state = unsafe state
        unsafe kills = state.pointee.scripts.kills.load(ordering: .relaxed)
    }

    deinit {
        guard isCounted else { return }
        let id = ObjectIdentifier(self)
        unsafe state.pointee.scripts.runningFunctions.withLock { $0[id] = nil }
        unsafe state.pointee.scripts.running.subtract(1, ordering: .relaxed)
        if hasWritten { unsafe state.pointee.scripts.written.subtract(1, ordering: .relaxed) }
        if isOverdue { unsafe state.pointee.scripts.overdue.subtract(1, ordering: .relaxed) }
    }

    func noteWrite() {
        if isCounted, !hasWritten {
            unsafe state.pointee.scripts.written.add(1, ordering: .relaxed)
        }
        hasWritten = true
    }

    /// Why the script must end now; nil: it may go on.
    func reasonToEnd(_ command: RESPCommand, _ words: RESPWords, atMs nowMs: UInt64)
        -> StaticString?
    {
        let ms = nowMs &- startedMs
        guard ms >= ScriptLimits.notedMs else { return nil }
        if !isCounted {
            isCounted = true
            if command == .fcall || command == .fcallRO {
                let call = RunningFunction(
                    words, withArguments: mayAdminister, startedMs: startedMs)
                let id = ObjectIdentifier(self)
                unsafe state.pointee.scripts.runningFunctions.withLock { $0[id] = call }
            }
            unsafe state.pointee.scripts.running.add(1, ordering: .relaxed)
            if hasWritten { unsafe state.pointee.scripts.written.add(1, ordering: .relaxed) }
        }
        let busyMs = unsafe state.pointee.desk.busyMs.load(ordering: .relaxed)
        if busyMs > 0, ms >= busyMs, !isOverdue {
            isOverdue = true
            unsafe state.pointee.scripts.overdue.add(1, ordering: .relaxed)
        }
        if !hasWritten, unsafe state.pointee.scripts.kills.load(ordering: .relaxed) != kills {
            return "ERR Script killed by user with SCRIPT KILL..."
        }
        return ms >= ScriptLimits.longestMs
            ? "ERR the script has run for 30 seconds and was ended" : nil
    }
}

/// What FUNCTION STATS shows of a function that runs.
struct RunningFunction: Sendable {
    /// The same limits as for a command in SLOWLOG.
    private static let wordsMax = 32
    private static let wordBytesMax = 128

    let words: [[UInt8]]
    let startedMs: UInt64

    /// A user's keys and arguments must not be revealed to others.
    init(_ words: RESPWords, withArguments: Bool, startedMs: UInt64) {
        self.words = (0..<min(words.count, withArguments ? Self.wordsMax : 3)).map {
            unsafe Array(words[$0].prefix(Self.wordBytesMax))
        }
        self.startedMs = startedMs
    }
}

enum ScriptLimits {
    /// How long a script runs before its shard serves others.
    static let sliceNs: UInt64 = 250_000
    /// How long a script may run without locks. This is longer than a slice, because one script
    /// that takes locks forces other scripts to take locks too.
    static let directNs: UInt64 = 1_000_000
    /// After this time, a running script becomes visible to SCRIPT KILL.
    static let notedMs: UInt64 = 5
    /// Every script is stopped after this time.
    static let longestMs: UInt64 = 30_000
    /// The size limit of a script. Compiling a script blocks its shard.
    static let textBytesMax = 1 << 20
}
