import Machine
import RedisCommands
import Safety
import Synchronization
import Wire

/// One execution of a script, either direct (without locks) or as a command of a transaction.
final class ScriptRun {
    /// Where a script in a transaction has stopped.
    enum Phase {
        /// Its time slice is over.
        case paused
        /// This event stopped a direct run. The transaction that takes over handles it first.
        case handedOver(ScriptMachine.Event)
        /// It has called a command, which is not sent in full yet.
        case sending(CommandMetadata)
        case awaitingReply
    }

    let machine: ScriptMachine
    let text: ScriptText
    let mayWrite: Bool
    let mayAdminister: Bool
    /// The context of the script's commands. SELECT changes it for the rest of the script.
    var context: RESPContext
    /// The slot of the declared keys, if their table is spread.
    var slot: SpreadKeys.TableSlot? = nil
    let startedMs: UInt64
    var phase = Phase.paused

    private let shared: Immortal<SharedRedisState>
    private let kills: Int
    private(set) var hasWritten = false
    private var isCounted = false
    private var isOverdue = false

    init(
        _ machine: ScriptMachine, text: ScriptText, context: RESPContext, mayWrite: Bool,
        mayAdminister: Bool, atMs startedMs: UInt64, shared: Immortal<SharedRedisState>
    ) {
        self.machine = machine
        self.text = text
        self.context = context
        self.mayWrite = mayWrite
        self.mayAdminister = mayAdminister
        self.startedMs = startedMs
        self.shared = shared
        kills = shared.value.scripts.kills.load(ordering: .relaxed)
    }

    deinit {
        guard isCounted else { return }
        let id = ObjectIdentifier(self)
        shared.value.scripts.runningFunctions.withLock { $0[id] = nil }
        shared.value.scripts.running.subtract(1, ordering: .relaxed)
        if hasWritten { shared.value.scripts.written.subtract(1, ordering: .relaxed) }
        if isOverdue { shared.value.scripts.overdue.subtract(1, ordering: .relaxed) }
    }

    func recordWrite() {
        if isCounted, !hasWritten {
            shared.value.scripts.written.add(1, ordering: .relaxed)
        }
        hasWritten = true
    }

    /// Why the script must end now; nil: it may go on.
    func reasonToAbort(_ command: RESPCommand, _ arguments: RESPArguments, atMs nowMs: UInt64)
        -> StaticString?
    {
        let ms = nowMs &- startedMs
        guard ms >= ScriptLimits.killableAfterMs else { return nil }
        if !isCounted {
            isCounted = true
            if command == .fcall || command == .fcallRO {
                let call = RunningFunction(
                    arguments, withArguments: mayAdminister, startedMs: startedMs)
                let id = ObjectIdentifier(self)
                shared.value.scripts.runningFunctions.withLock { $0[id] = call }
            }
            shared.value.scripts.running.add(1, ordering: .relaxed)
            if hasWritten { shared.value.scripts.written.add(1, ordering: .relaxed) }
        }
        let busyMs = shared.value.busyMs
        if busyMs > 0, ms >= busyMs, !isOverdue {
            isOverdue = true
            shared.value.scripts.overdue.add(1, ordering: .relaxed)
        }
        if !hasWritten, shared.value.scripts.kills.load(ordering: .relaxed) != kills {
            return "ERR Script killed by user with SCRIPT KILL..."
        }
        return ms >= ScriptLimits.longestMs
            ? "ERR the script was killed after 30 seconds" : nil
    }
}
