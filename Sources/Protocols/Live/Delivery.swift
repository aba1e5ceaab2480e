import Accounts
import Keyspace
import Monitoring
import Safety
import ShardRuntime
import Storage

extension TopicQueue.Event {
    /// Gives one subscription this event, or records that its stream has missed it. For
    /// `advancedBytes`, see `canBufferMessages`.
    func deliver(
        to subscription: SubscriptionID, isWithheld: Bool = false, advancedBytes: Int = 0,
        on shard: inout Shard
    ) {
        let frame: EventFrame = frame
        if frame.logHead != nil {
            return deliverEntry(to: subscription, isWithheld: isWithheld, on: &shard)
        }
        let stream = shard[.subscribers][subscription].stream
        let wallMs = shard.turn.wallMs
        let mayReceive = shard.states[.subscribers].mayReceive(
            frame, stream: stream, in: &shard.storage.store, via: shard.transport, atMs: wallMs)
        guard mayReceive else { return }
        if shard[.subscribers][subscription].state.isLive {
            guard shard[.subscribers].markReceived(frame, by: stream) else { return }
        } else {
            let interest = shard.states[.subscribers].admitDuringCatchUp(
                self, to: subscription, in: &shard.storage.store)
            if interest == .skipped { shard.metrics.counters.eventsConflated &+= 1 }
            guard interest == .wanted else { return }
        }

        let isMessage = frame.change.isMessage
        let isTranslated = shard[.subscribers][stream].isTranslated
        // An event without text says that the key's record has to be asked for.
        guard !isWithheld, !isLost, !frame.json.isEmpty,
            Streams.hasBufferSpace(
                stream, forBytes: frame.chunk.frame.count, areMessages: isMessage || isTranslated,
                advancedBytes: advancedBytes, on: &shard)
        else { return recordMiss(by: subscription, isWithheld: isWithheld, on: &shard) }

        // A gap between messages is reported where it is.
        if isMessage, shard[.subscribers][stream].skipped > 0 {
            SlowSubscribers.reportLag(to: stream, on: &shard)
        }
        if shard[.subscribers][stream].followsLogs {
            switch shard[.subscribers][stream].logs?.prepare(forPlainEvent: frame) {
            case .send, nil: break
            case .ignore: return
            case .markStale: return frame.markStale(for: subscription, on: &shard)
            }
        }
        shard.metrics.counters.eventsPushed &+= 1
        if isTranslated { return translate(for: subscription, of: stream, on: &shard) }
        shard.states[.subscribers].write(to: stream, via: &shard.transport) {
            if skipped > 0 { $0.sendLagged(skipped: skipped, to: &$1) }
            $1.didGetEvent(atMs: wallMs)
            $0.push(frame, to: &$1, in: &shard.storage.store)
        }
    }
}

extension Subscribers {
    /// Whether the stream is open, and its client may see the event. It changes nothing, but only a
    /// mutating method can be lent the store beside it.
    @inline(always)
    mutating func mayReceive(
        _ frame: EventFrame, stream: SubscriberID, in store: inout Store,
        via transport: borrowing Transport, atMs wallMs: Int64
    ) -> Bool {
        guard isOpen(stream, in: transport) else { return false }
        let key = frame.key
        let everybody = store.readAccess(to: frame.change.table, for: .nobody)
        if unsafe everybody.permits(key.bytes, ownedBy: frame.change.owner) { return true }
        if self[stream].isTranslated { return true }
        let caller = self[stream].credential.caller(atMs: wallMs)
        let access = store.readAccess(to: frame.change.table, for: caller)
        return unsafe access.permits(key.bytes, ownedBy: frame.change.owner)
    }

    /// False if the stream has already received the event through another topic. Otherwise marks
    /// the event as received.
    @discardableResult @inline(__always)
    mutating func markReceived(_ frame: EventFrame, by stream: SubscriberID) -> Bool {
        streams[stream].advance(to: frame.change.seq, on: frame.shard, in: &output.positions)
    }

    /// Decides whether a subscription that is not live gets an event, which then counts as received.
    @inline(never)
    fileprivate mutating func admitDuringCatchUp(
        _ event: TopicQueue.Event, to subscription: SubscriptionID, in store: inout Store
    ) -> CatchUp.Interest {
        let frame: EventFrame = event.frame
        let stream = self[subscription].stream
        guard frame.change.isMessage, self[subscription].state.missing != .stale else {
            let interest = streams.interest(of: subscription, in: event, store: &store)
            guard interest == .wanted else { return interest }
            return markReceived(frame, by: stream) ? .wanted : .unwanted
        }
        // The first records and a replay contain no messages, so this one can't be left to them.
        guard !self[stream].headWaits else { return .unwanted }
        var mayAdvance = true
        if let replay = streams.catchUps[subscription], replay.missing == .replay {
            // The client may have received an older message before it reconnected.
            guard frame.change.seq > replay.parts[frame.shard].seq else { return .unwanted }
            // The replay of a single topic has ids, which must not pass the changes still to come.
            mayAdvance = self[stream].subscriptionCount > 1
        }
        if mayAdvance, !markReceived(frame, by: stream) { return .unwanted }
        // Pages are requested when the buffer drains, so a flood must not keep it full.
        if self[stream].skipped == 0 { return .wanted }
        self[stream].skip(event.changeCount)
        return .skipped
    }
}

extension Streams {
    @inline(__always)
    static func hasBufferSpace(
        _ stream: SubscriberID, forBytes count: Int, areMessages: Bool, advancedBytes: Int = 0,
        on shard: inout Shard
    ) -> Bool {
        if shard[.subscribers].canBuffer(count, for: stream, via: shard.transport, in: shard.turn) {
            return true
        }
        guard areMessages else { return false }
        let isDraining = shard.refusesNewStreams
        return shard[.subscribers].canBufferMessages(
            count, for: stream, advancedBytes: advancedBytes, isDraining: isDraining,
            via: shard.transport, in: shard.turn)
    }
}
