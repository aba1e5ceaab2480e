package import Keyspace
import Safety

/// Decides whose turn it is among the long commands of a shard. A few run, step by step and in
/// turns. The others wait in the order of their arrival.
package struct LongCommandQueue<Command> {
    private struct Entry {
        let command: Command
        let user: Principal
        let isInTransaction: Bool
    }

    /// How many long commands run concurrently.
    private static var concurrentMax: Int { 4 }
    /// Extra slots, one for each user who has no running command. They keep one user from delaying
    /// all others.
    private static var extraSlotsMax: Int { 4 }

    /// The running commands come first.
    private var entries: [Entry] = []
    package private(set) var runningCount = 0
    /// Who takes the next step. One step may fill a shard's turn, so its next turn goes on here.
    private var position = 0

    package init() {}

    package var isEmpty: Bool { entries.isEmpty }
    package var all: some Collection<Command> { entries.lazy.map { $0.command } }
    package var running: some Sequence<Command> { all.prefix(runningCount) }

    /// The running command whose turn it is.
    package var current: Command { entries[currentIndex].command }
    private var currentIndex: Int { position < runningCount ? position : 0 }

    package mutating func append(_ command: Command, of user: Principal, isInTransaction: Bool) {
        entries.append(Entry(command: command, user: user, isInTransaction: isInTransaction))
    }

    /// Starts the oldest waiting commands, until `concurrentMax` are running.
    package mutating func admitOldest() {
        runningCount = max(runningCount, min(entries.count, Self.concurrentMax))
    }

    /// Also starts the oldest waiting command of each user who has none running. A snapshot waits
    /// for transactions, while commands that wait for it may fill all slots. So then the commands of
    /// transactions start in any case.
    package mutating func admit(isSnapshotWaiting: Bool) {
        admitOldest()
        for index in runningCount..<entries.count {
            let entry = entries[index]
            let getsExtraSlot =
                runningCount < Self.concurrentMax + Self.extraSlotsMax
                && !entries[..<runningCount].contains { $0.user == entry.user }
            guard getsExtraSlot || isSnapshotWaiting && entry.isInTransaction else { continue }
            entries.remove(at: index)
            entries.insert(entry, at: runningCount)
            runningCount += 1
        }
    }

    package mutating func passTurn() { position = currentIndex + 1 }

    /// The turn passes to the next command.
    package mutating func removeCurrent() {
        invariant(runningCount > 0, "a long command ends that has not begun")
        position = currentIndex
        entries.remove(at: position)
        runningCount -= 1
    }
}
