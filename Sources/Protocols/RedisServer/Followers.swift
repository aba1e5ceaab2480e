import Machine
import Safety
import ShardRuntime

/// The commands of a transaction that have reached this shard behind one of its long commands.
///
/// The queue exists from the start of the long command until the last follower has run. While it
/// exists, every new command of the transaction joins it, so the commands run in their order.
final class Followers {
    let transaction: UInt64
    /// A long command of the transaction is running.
    var isBlocked = true
    var commands: ArraySlice<(message: OwnedMessage, caller: Int)> = []

    init(of transaction: UInt64) { self.transaction = transaction }
}

extension Followers {
    /// The time that each turn has for followers.
    private static var followersNs: UInt64 { 500_000 }

    static func hasFollowers(on shard: inout Shard) -> Bool { !shard[.redis].followers.isEmpty }

    @inline(never)
    static func hasReadyFollowers(on shard: inout Shard) -> Bool {
        shard[.redis].followers.contains { !$0.isBlocked }
    }

    private static func followers(of transaction: UInt64, on shard: inout Shard) -> Followers? {
        shard[.redis].followers.first { $0.transaction == transaction }
    }

    /// A long command of the transaction begins.
    static func blockFollowers(of transaction: UInt64, on shard: inout Shard) {
        if let queue = followers(of: transaction, on: &shard) {
            invariant(!queue.isBlocked, "a transaction has two long commands on one shard")
            queue.isBlocked = true
        } else {
            shard[.redis].followers.append(Followers(of: transaction))
        }
    }

    /// The long command of the transaction has ended.
    static func unblockFollowers(of transaction: UInt64, on shard: inout Shard) {
        followers(of: transaction, on: &shard)?.isBlocked = false
        shard[.redis].followers.removeAll { !$0.isBlocked && $0.commands.isEmpty }
    }

    /// Queues a transaction's command if an earlier one has not finished. False: it can run now.
    static func queueAsFollower(
        _ message: MessageView, of transaction: UInt64, from sender: Int, on shard: inout Shard
    ) -> Bool {
        guard let queue = followers(of: transaction, on: &shard) else { return false }
        queue.commands.append((OwnedMessage(copying: message), sender))
        return true
    }

    /// Runs followers whose long command has ended. Each reply may bring a new follower, so time
    /// ends the loop. The transactions take turns.
    @inline(never)
    static func runFollowers(on shard: inout Shard) {
        let startNs = Clock.monotonicNs()
        shard.turn.shareStartNs = startNs
        while Clock.monotonicNs() &- startNs < followersNs,
            let place = shard[.redis].followers.firstIndex(where: { !$0.isBlocked })
        {
            let queue = shard[.redis].followers.remove(at: place)
            let (message, caller) = queue.commands.removeFirst()
            if !queue.commands.isEmpty { shard[.redis].followers.append(queue) }
            CommandMail.receiveCommand(message.view, from: caller, isFollower: true, on: &shard)
        }
    }
}
