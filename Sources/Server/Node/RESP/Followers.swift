import Machine
import Safety

/// The commands of a transaction that have reached this shard behind one of its long commands.
///
/// The queue exists from the start of the long command until the last follower has run. While it
/// exists, every new command of the transaction joins it, so the commands run in their order.
final class Followers {
    let transaction: UInt64
    /// A long command of the transaction is running.
    var isBlocked = true
    var commands: ArraySlice<(message: KeptMessage, caller: Int)> = []

    init(of transaction: UInt64) { self.transaction = transaction }
}

extension Shard {
    /// The time that each turn has for followers.
    private static var followersNs: UInt64 { 500_000 }

    var hasFollowers: Bool {
        mutating get { !resp.followers.isEmpty }
    }

    @inline(never)
    mutating func hasReadyFollowers() -> Bool { resp.followers.contains { !$0.isBlocked } }

    private mutating func followers(of transaction: UInt64) -> Followers? {
        resp.followers.first { $0.transaction == transaction }
    }

    /// A long command of the transaction begins.
    mutating func blockFollowers(of transaction: UInt64) {
        if let queue = followers(of: transaction) {
            invariant(!queue.isBlocked, "a transaction has two long commands on one shard")
            queue.isBlocked = true
        } else {
            resp.followers.append(Followers(of: transaction))
        }
    }

    /// The long command of the transaction has ended.
    mutating func unblockFollowers(of transaction: UInt64) {
        followers(of: transaction)?.isBlocked = false
        resp.followers.removeAll { !$0.isBlocked && $0.commands.isEmpty }
    }

    /// Queues a transaction's command if an earlier one has not finished. False: it can run now.
    mutating func queueAsFollower(
        _ message: MessageView, of transaction: UInt64, from shard: Int
    ) -> Bool {
        guard let queue = followers(of: transaction) else { return false }
        queue.commands.append((KeptMessage(copying: message), shard))
        return true
    }

    /// Runs followers whose long command has ended. Each reply may bring a new follower, so time
    /// ends the loop. The transactions take turns.
    @inline(never)
    mutating func runFollowers() {
        let startNs = Clock.monotonicNs()
        turn.shareStartNs = startNs
        while Clock.monotonicNs() &- startNs < Self.followersNs,
            let place = resp.followers.firstIndex(where: { !$0.isBlocked })
        {
            let queue = resp.followers.remove(at: place)
            let (message, caller) = queue.commands.removeFirst()
            if !queue.commands.isEmpty { resp.followers.append(queue) }
            receiveCommand(message.view, from: caller, isFollower: true)
        }
    }
}
