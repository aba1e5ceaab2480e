import Safety

/// The commands of transactions that have reached this shard behind one of their long commands.
///
/// A transaction's queue exists from the start of its long command until its last deferred command
/// has run. While it exists, every new command of the transaction joins it, so the commands run in
/// their order.
package struct DeferredCommands<Command> {
    private struct Queue {
        let transaction: UInt64
        /// A long command of the transaction is running.
        var isBlocked = true
        var commands: ArraySlice<Command> = []
    }

    private var queues: [Queue] = []

    package init() {}

    package var isEmpty: Bool { queues.isEmpty }
    package var transactionCount: Int { queues.count }
    package var hasUnblocked: Bool { queues.contains { !$0.isBlocked } }

    package mutating func longCommandDidBegin(in transaction: UInt64) {
        guard let index = index(of: transaction) else {
            return queues.append(Queue(transaction: transaction))
        }
        invariant(!queues[index].isBlocked, "a transaction has two long commands on one shard")
        queues[index].isBlocked = true
    }

    package mutating func longCommandDidEnd(in transaction: UInt64) {
        guard let index = index(of: transaction) else { return }
        queues[index].isBlocked = false
        if queues[index].commands.isEmpty { queues.remove(at: index) }
    }

    /// Keeps a transaction's command if an earlier one has not finished. False: it can run now.
    package mutating func defers(_ command: @autoclosure () -> Command, of transaction: UInt64)
        -> Bool
    {
        guard let index = index(of: transaction) else { return false }
        queues[index].commands.append(command())
        return true
    }

    /// The next command whose long command has ended. The transactions take turns.
    package mutating func popUnblocked() -> Command? {
        guard let index = queues.firstIndex(where: { !$0.isBlocked }) else { return nil }
        var queue = queues.remove(at: index)
        let command = queue.commands.removeFirst()
        if !queue.commands.isEmpty { queues.append(queue) }
        return command
    }

    private func index(of transaction: UInt64) -> Int? {
        queues.firstIndex { $0.transaction == transaction }
    }
}
