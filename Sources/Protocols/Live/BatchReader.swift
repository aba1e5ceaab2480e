import HTTPAPI
import Keyspace
import Monitoring
import ShardRuntime

/// What decides the bytes that a stream gets for a topic's events. Streams with the same layout and
/// the same offset share a `TopicQueue.Batch`.
struct BatchReader {
    struct Layout: Equatable {
        let format: Subscriber.Format
        fileprivate var followsLog = false
        /// The parts of an event's id: the position in the shard's feed, and the log's offset.
        fileprivate var hasPosition = true
        fileprivate var hasOffset = false
    }

    private var layout: Layout
    /// The topic's log: its index in `FollowedLogs.positions`, and how far the stream has read.
    private var log: (index: Int, offset: LogOffset)?

    /// nil: the stream gets these events one by one.
    @inline(__always)
    init?(_ visit: TopicQueue.Visit, of queue: TopicQueue, in streams: borrowing StreamTable) {
        let stream = visit.stream
        // A lone event is shared in its own frame, but that lacks the id of a log's reader.
        let sharesLogID = streams[stream].followsLogs && queue.visitedCount > 1
        guard visit.events.count > 1 || sharesLogID, !streams[stream].output.isUnterminated,
            streams[stream].skipped == 0, streams.topics[visit.subscription].state.isLive
        else { return nil }
        self.init(streams[stream], of: queue)
    }

    /// nil: the stream's bytes are its own. It has a form or states, is catching up, or its ids name other
    /// shards or other logs.
    private init?(_ stream: Subscriber, of queue: TopicQueue) {
        layout = Layout(format: stream.format)
        if stream.sharesIDs { return }
        guard stream.isPlain, queue.isOfKey, let logs = stream.logs, logs.dialect == .events,
            !logs.wantsAnyStates,
            stream.logsInID <= 1, let topic = queue.events.last?.frame.topic,
            let index = logs.index(of: topic), logs.positions[index].isNamed,
            let offset = logs.positions[index].from.offset
        else { return nil }
        layout.followsLog = true
        layout.hasPosition = stream.hasPositionInID(besideLogs: stream.logsInID)
        layout.hasOffset = stream.logsInID == 1
        log = (index, offset)
    }

    /// The first stream at a position gets the events one by one, and the next ones share the result.
    func deliver(_ visit: TopicQueue.Visit, of queue: TopicQueue, on shard: inout Shard) {
        let (stream, events) = (visit.stream, visit.events)
        let batchIndex = queue.indexOfBatch(with: layout)
        if let batchIndex, queue.batches[batchIndex].events == events,
            share(queue.batches[batchIndex], of: queue, with: stream, on: &shard)
        {
            return
        }
        let before = shard[.subscribers].output.pieces.last(of: shard[.subscribers][stream].output)
        let pushed = shard.metrics.counters.eventsPushed
        for index in events { queue.events[index].deliver(to: visit.subscription, on: &shard) }
        guard shard.metrics.counters.eventsPushed &- pushed == events.count,
            shard[.subscribers].isOpen(stream, in: shard.transport),
            log == nil || queue.events[events].allSatisfy({ $0.keepsLog }),
            let after = BatchReader(shard[.subscribers][stream], of: queue), after.layout == layout
        else { return }
        let output = shard[.subscribers][stream].output
        shard[.subscribers].output.coalesce(output, after: before)
        guard let piece = shard[.subscribers].output.pieces.onlyPiece(of: output, after: before)
        else { return }
        let owner = queue.events[events.lowerBound].frame.change.owner
        let hasOneOwner = queue.events[events].allSatisfy { $0.frame.change.owner == owner }
        let batch = TopicQueue.Batch(
            events: events, layout: layout, logBefore: log?.offset, logAfter: after.log?.offset,
            frame: piece.frame, bytes: piece.range,
            hasOnlyMessages: queue.events[events].allSatisfy { $0.messageBytes > 0 },
            needsOneCheck: queue.isOfKey && hasOneOwner)
        queue.addBatch(batch, replacing: batchIndex)
    }

    /// Gives a stream the bytes that another has got. False: they are not what it must get.
    private func share(
        _ batch: TopicQueue.Batch, of queue: TopicQueue, with stream: SubscriberID,
        on shard: inout Shard
    ) -> Bool {
        let firstSeq = queue.events[batch.events.lowerBound].frame.change.seq
        guard batch.logBefore == log?.offset, shard[.subscribers][stream].seq < firstSeq,
            Streams.hasBufferSpace(
                stream, forBytes: batch.bytes.count, areMessages: batch.hasOnlyMessages, on: &shard)
        else { return false }
        let wallMs = shard.turn.wallMs
        for index in batch.needsOneCheck ? batch.events.prefix(1) : batch.events {
            guard
                shard.states[.subscribers].mayReceive(
                    queue.events[index].frame, stream: stream, in: &shard.storage.store,
                    via: shard.transport, atMs: wallMs)
            else { return false }
        }
        shard.metrics.counters.eventsPushed &+= UInt64(batch.events.count)
        shard[.subscribers].markReceived(
            queue.events[batch.events.upperBound - 1].frame, by: stream)
        shard.states[.subscribers].write(to: stream, via: &shard.transport) {
            $1.didGetEvent(atMs: wallMs)
            if let log, let end = batch.logAfter { $1.logs?.move(at: log.index, to: .after(end)) }
            $0.enqueue(batch.frame, range: batch.bytes, to: &$1)
        }
        return true
    }
}
