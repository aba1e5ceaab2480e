import Buffers
import Keyspace
import Safety
import ShardRuntime
import Storage
import Wire

/// Carries what the `Publisher` hands out to this shard's own subscribers, into the mailboxes of
/// other shards, and to other nodes.
enum Publishing {
    /// Delivers the changes and pages that have become safe.
    static func deliverChanges(on shard: inout Shard) {
        if let dueMs = shard.store.events.feedsDueMs, dueMs <= shard.turn.nowMs {
            shard[.live].feeds?.poll(on: &shard)
        }
        shard.store.writeDeferredEvents()
        if shard[.live].publisher.isAnyShardBehind {
            for target in 0..<shard.shardCount { resendMissedChanges(to: target, on: &shard) }
        }
        let limit = shard.store.deliverable
        while true {
            while let change = shard.states[.live].publisher.nextChange(
                committedThrough: limit, in: shard.storage.store.events.recent)
            {
                unsafe deliver(change, on: &shard)
            }
            guard let page = shard[.live].publisher.nextPage(committedThrough: limit) else { break }
            if !shard[.live].publisher.parkIfBehind(page) { page.deliver(on: &shard) }
        }
        shard.states[.live].publisher.finishDelivery(from: &shard.storage.store.events.recent)
        if !shard.store.events.presences.isEmpty { PresentKey.advancePresences(on: &shard) }
        shard.states[.live].publisher.dropLingeringTopics(
            at: shard.turn.nowMs, in: &shard.storage.store.events)
    }

    @unsafe private static func deliver(_ change: RecentChanges.EntryView, on shard: inout Shard) {
        var shards = change.entry.interest
        while let bit = shards.popFirst() {
            if bit == FeedOutlets.interestBit {
                unsafe shard[.live].feeds?.outlets.send(change, on: &shard)
            }
            var target = bit
            while target < shard.shardCount {
                if target == shard.shardIndex {
                    unsafe shard.states[.subscribers].receive(
                        change.entry, key: change.key.bytes, text: change.text.bytes,
                        from: shard.shardIndex)
                } else if !shard[.live].publisher.isBehind(target),
                    unsafe !send(change, to: target, on: &shard)
                {
                    shard[.live].publisher.markBehind(target)
                }
                target += ShardSet.shardsMax
            }
        }
    }

    /// Sends a change to another shard. False: its mailbox is full, or has a backlog.
    @unsafe private static func send(
        _ change: RecentChanges.EntryView, to target: Int, on shard: inout Shard
    ) -> Bool {
        let entry = change.entry
        let isInline = entry.textCount <= ReplyMemory.inlineBytesMax
        let bodyCount = Int(entry.keyCount) + (isInline ? Int(entry.textCount) : 0)
        guard !shard.mail.hasBacklog(to: target),
            shard.hasMailCapacity(for: Message.Event.messageBytes(bodyCount: bodyCount), to: target)
        else { return false }
        if isInline {
            shard.postMessage(Message.Event(change: entry), to: target, bodyCount: bodyCount) {
                body in
                unsafe body.write(change.key.bytes)
                unsafe body.write(change.text.bytes)
            }
        } else {
            let key = unsafe Array(change.key)
            let text = SharedBytes(Int(entry.textCount), countedIn: shard.clientMemory) {
                unsafe $0.write(change.text.bytes)
            }
            shard.run(onShard: target) { [number = shard.shardIndex] in
                $0[.subscribers].receive(entry, key: key.bytes, text: text.span, from: number)
            }
        }
        return true
    }

    /// Sends a shard whose mailbox was full as many of the missed changes as now fit.
    @inline(never)
    private static func resendMissedChanges(to target: Int, on shard: inout Shard) {
        while let missed = shard.states[.live].publisher.nextMissed(
            by: target, in: shard.storage.store.events.recent)
        {
            switch missed {
            case .lost: shard.postMessage(Message.EventsLost(), to: target)
            case .page(let page): page.deliver(on: &shard)
            case .change(let change):
                guard unsafe send(change, to: target, on: &shard) else { return }
                shard.states[.live].publisher.didResend(
                    change, to: target, in: shard.storage.store.events.recent)
            }
        }
    }
}

extension Publisher.PendingPage where Page == EventPage {
    fileprivate func deliver(on shard: inout Shard) {
        if target == shard.shardIndex {
            shard[.subscribers].arrivals.append(.page(page))
        } else if target < FeedOutlets.firstNumber {
            shard.run(onShard: target) { $0[.subscribers].arrivals.append(.page(page)) }
        } else if let flow = shard[.live].feeds?.outlets.flow(numbered: target) {
            flow.send(.page, page.packed(), on: &shard)
        }
    }
}
