import Machine
import Safety
import ShardRuntime

/// The commands of a transaction that have reached this shard behind one of its long commands.
///
/// The queue exists from the start of the long command until the last deferred command has run.
/// While it exists, every new command of the transaction joins it, so the commands run in their
/// order.
final class DeferredCommands {
    let transaction: UInt64
    /// A long command of the transaction is running.
    var isBlocked = true
    var commands: ArraySlice<(message: OwnedMessage, caller: Int)> = []

    init(of transaction: UInt64) { self.transaction = transaction }
}

extension DeferredCommands {
    /// The time that each turn has for deferred commands.
    private static var turnBudgetNs: UInt64 { 500_000 }

    static func hasAny(on shard: inout Shard) -> Bool { !shard[.redis].deferredCommands.isEmpty }

    @inline(never)
    static func hasUnblockedCommands(on shard: inout Shard) -> Bool {
        shard[.redis].deferredCommands.contains { !$0.isBlocked }
    }

    private static func queue(of transaction: UInt64, on shard: inout Shard) -> DeferredCommands? {
        shard[.redis].deferredCommands.first { $0.transaction == transaction }
    }

    /// A long command of the transaction begins.
    static func blockQueue(of transaction: UInt64, on shard: inout Shard) {
        if let queue = queue(of: transaction, on: &shard) {
            invariant(!queue.isBlocked, "a transaction has two long commands on one shard")
            queue.isBlocked = true
        } else {
            shard[.redis].deferredCommands.append(DeferredCommands(of: transaction))
        }
    }

    /// The long command of the transaction has ended.
    static func unblockQueue(of transaction: UInt64, on shard: inout Shard) {
        queue(of: transaction, on: &shard)?.isBlocked = false
        shard[.redis].deferredCommands.removeAll { !$0.isBlocked && $0.commands.isEmpty }
    }

    /// Queues a transaction's command if an earlier one has not finished. False: it can run now.
    static func enqueueIfBlocked(
        _ message: MessageView, of transaction: UInt64, from sender: Int, on shard: inout Shard
    ) -> Bool {
        guard let queue = queue(of: transaction, on: &shard) else { return false }
        queue.commands.append((OwnedMessage(copying: message), sender))
        return true
    }

    /// Runs the commands whose long command has ended. Each reply may bring a new one, so time
    /// ends the loop. The transactions take turns.
    @inline(never)
    static func runUnblockedCommands(on shard: inout Shard) {
        let startNs = Clock.monotonicNs()
        shard.turn.shareStartNs = startNs
        while Clock.monotonicNs() &- startNs < turnBudgetNs,
            let index = shard[.redis].deferredCommands.firstIndex(where: { !$0.isBlocked })
        {
            let queue = shard[.redis].deferredCommands.remove(at: index)
            let (message, caller) = queue.commands.removeFirst()
            if !queue.commands.isEmpty { shard[.redis].deferredCommands.append(queue) }
            CommandMail.receiveCommand(message.view, from: caller, wasDeferred: true, on: &shard)
        }
    }
}
