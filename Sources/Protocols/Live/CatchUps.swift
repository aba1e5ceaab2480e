import Accounts
import HTTPAPI
import Keyspace
public import Safety
public import ShardRuntime
import Storage
import Wire

/// Brings a subscription up to date: requests the missing data from the shards of its topic, and
/// handles the pages that come back. `StreamTable` has the rules.
///
/// A subscription is *live* when it receives changes as they happen. Before that it waits for a
/// catch-up page. The page is ordered among those changes, so nothing is missed or delivered twice.
/// The subscriptions of a slow client stop being live, and become live again in the same way: when
/// its socket has drained, the newest state of its stale keys is requested.
public enum CatchUps {
    /// Requests a stream's catch-up data, as far as its buffer has space for the pages.
    public static func sendRequests(for stream: SubscriberID, on shard: inout Shard) {
        guard shard[.subscribers].isOpen(stream, in: shard.transport) else { return }
        if shard[.subscribers][stream].isLagging {
            // Send `lagged` only after the client has read all earlier output.
            guard shard[.subscribers][stream].output.heldBytes == 0 else { return }
            SlowSubscribers.reportLag(to: stream, on: &shard)
        }
        guard shard[.subscribers][stream].catchUpCount > 0 else { return }
        for subscription in shard[.subscribers].streams.subscriptions(of: stream) {
            guard shard[.subscribers].mayRequest(for: subscription) else { return }
            while let request = shard[.subscribers].nextRequest(for: subscription) {
                request.send(for: subscription, on: &shard)
            }
        }
    }

    /// Like `sendRequests`, but further pages are bulk work that waits for its tenant's turn.
    @inline(never)
    static func continueCatchUp(of stream: SubscriberID, on shard: inout Shard) {
        guard shard[.subscribers][stream].catchUpCount > 0 else {
            return sendRequests(for: stream, on: &shard)
        }
        let connection = shard.transport.connection(shard[.subscribers][stream].connection)
        if shard.turn.isBusy, shard.postponeOutputIfNeeded(of: connection) { return }
        let countBefore = shard[.subscribers][stream].requestsInFlight
        shard.beginTimedStep()
        sendRequests(for: stream, on: &shard)
        let hasSent = shard[.subscribers][stream].requestsInFlight > countBefore
        shard.endTimedStep(of: connection, addingNs: hasSent ? Shard.sliceNs : 0)
    }
}

// MARK: Requests

extension CatchUps {
    /// What a subscription asks of a shard of its topic.
    struct Request {
        /// No catch-up request has this serial.
        static let ownerCheckSerial: UInt32 = 0
        /// Asks a key's shard whether its record belongs to another user, which ends the stream. The
        /// subscription goes on meanwhile, because each event is checked by itself.
        static var ownerCheck: Self {
            Self(serial: ownerCheckSerial, missing: .fromNow, step: .key)
        }

        let serial: UInt32
        let missing: SubscriptionState.Missing
        let step: CatchUp.Step

        func send(for subscription: SubscriptionID, on shard: inout Shard) {
            let stream = shard[.subscribers][shard[.subscribers][subscription].stream]
            var topic = shard[.subscribers].topic(of: subscription)
            var isKeyUnderPrefix = false
            var part: (shard: Int, progress: CatchUp.Part)? = nil
            switch step {
            case .key: break
            case .staleKey(let key):
                topic = Topic(topic.table, isKey: true, key, hasher: shard.store.keyspace.hasher)
                isKeyUnderPrefix = true
            case .part(let shard, let progress): part = (shard, progress)
            }
            var log: Message.CatchUpRequest.LogRequest? = nil
            var payer = (tenant: stream.tenant, endsAtMs: Int64.max)
            if serial != Self.ownerCheckSerial {
                log = stream.logRequest(
                    for: topic, missing: missing, isKeyUnderPrefix: isKeyUnderPrefix,
                    idBytes: shard[.subscribers].output.idBytesMax(logCount: stream.logsInID),
                    in: &shard.store)
                let connection = shard.transport.connection(stream.connection)
                payer = (shard.tenant(of: connection), stream.credential.endsAtMs)
            }
            let after = part?.progress.after ?? []
            let head = Message.CatchUpRequest(
                connection: stream.connection, stream: stream.serial, subscription: subscription,
                serial: serial, missing: missing,
                caller: stream.credential.caller(atMs: shard.turn.wallMs), isKey: topic.isKey,
                isKeyUnderPrefix: isKeyUnderPrefix, table: topic.table,
                byteCount: UInt32(topic.key.count), afterCount: UInt32(after.count),
                hash: topic.hash, seq: part?.progress.seq ?? 0, tenant: payer.tenant, log: log,
                listPosition: part?.progress.listPosition, endsAtMs: payer.endsAtMs)
            let request = PageRequest(head, key: topic.key, after: after, from: shard.shardIndex)
            let target = part?.shard ?? shard.store.shard(of: topic.key.bytes, in: topic.table)
            guard target != shard.shardIndex else { return request.answer(on: &shard) }
            request.withMessage { shard.postMessageCopy($0, to: target) }
        }
    }
}

extension Subscribers {
    /// The most catch-up requests in flight for one stream. Their pages have to fit its buffer.
    private static var requestsInFlightMax: Int { 8 }

    /// Pages may fill half of a stream's buffer. The rest is for changes that happen meanwhile:
    /// if one of them finds no space, a list has to begin again.
    fileprivate func mayRequest(for subscription: SubscriptionID) -> Bool {
        let stream = self[subscription].stream
        // Nothing can be sent before the reply's head, so request only the access checks that the
        // head waits for.
        if self[stream].headWaits, !streams.topics.isSingleKey(subscription) { return false }
        let inFlight = Int(self[stream].requestsInFlight)
        let held = Int(self[stream].output.heldBytes)
        if inFlight == 0, held < 4096 { return true }
        return inFlight < Self.requestsInFlightMax
            && held + (inFlight + 1) * EventPage.bytesMax <= bufferBytes / 2
    }

    /// nil: the subscription has none, or its stream has no space for another page.
    fileprivate mutating func nextRequest(for subscription: SubscriptionID) -> CatchUps.Request? {
        guard !self[subscription].state.isLive, mayRequest(for: subscription) else { return nil }
        return streams.nextRequest(of: subscription)
    }
}

// MARK: Pages

extension EventPage {
    /// Handles a catch-up page when it reaches the front of the `Arrivals`.
    func apply(on shard: inout Shard) {
        guard Int(head.connection) < shard.transport.slotCount else { return }
        let connection = shard.transport.connection(head.connection)
        guard let stream = connection.subscriber,
            shard[.subscribers].isOpen(stream, in: shard.transport)
        else { return }
        switch shard[.subscribers].streams.accept(self, for: stream) {
        case .ignore: break
        case .endUnavailable:
            shard.recordForcedClose(
                of: connection, because: "The node could not get the present state of a topic")
            Streams.endStream(connection, goesAway: true, on: &shard)
        case .endDenied: Streams.endDenied(connection, stream: stream, on: &shard)
        case .restart:
            SlowSubscribers.restart(stream, on: &shard)
            CatchUps.continueCatchUp(of: stream, on: &shard)
        case .refuse:
            let topic = shard[.subscribers].topic(of: head.subscription)
            let reason: ErrorText =
                "Another user owns this record, and only owners may read this table"
            let refusal = RequestRefusal(
                status: .forbidden, message: reason.addingTopic(shard.store.displayText(of: topic)))
            shard.requestServer.refuseStream(stream, with: refusal, on: &shard)
        case .confirmAccess:
            if shard[.subscribers][head.subscription].state.missing != .replay {
                let topic = shard[.subscribers].topic(of: head.subscription)
                shard.states[.subscribers][stream].fixStart(
                    of: topic, atEnd: head.logEnd, in: &shard.storage.store)
            }
            Streams.sendHeadIfAuthorized(to: stream, on: &shard)
            CatchUps.continueCatchUp(of: stream, on: &shard)
        case .send(let isSingleReplay):
            if head.isRefused, !shard[.subscribers][stream].mayGrow,
                let handler = shard.streamHandler(of: connection)
            {
                let reason: StaticString = "Only its owner may read this"
                shard.recordForcedClose(of: connection, because: "\(reason)")
                return handler.endStream(because: reason, mayRetry: false, on: &shard)
            }
            send(to: stream, isSingleReplay: isSingleReplay, on: &shard)
        }
    }

    private func send(to stream: SubscriberID, isSingleReplay: Bool, on shard: inout Shard) {
        let topic = shard[.subscribers].topic(of: head.subscription)
        let wallMs = shard.turn.wallMs
        let outcome = shard.states[.subscribers].write(to: stream, via: &shard.transport) {
            if !entries.isEmpty { $1.didGetEvent(atMs: wallMs) }
            return $0.send(
                self, of: topic, isSingleReplay: isSingleReplay, to: &$1, in: &shard.storage.store)
        }
        if let translator = shard.translator(of: head.connection) {
            translator.receive(self, of: topic, for: stream, on: &shard)
        } else if case .ends(let goesAway) = outcome {
            Streams.endStream(
                shard.transport.connection(head.connection), goesAway: goesAway, on: &shard)
        } else {
            CatchUps.continueCatchUp(of: stream, on: &shard)
        }
    }
}

extension StreamOutput {
    enum PageOutcome: Equatable {
        case goesOn
        case ends(goesAway: Bool)
    }

    /// A translator's stream only advances.
    fileprivate mutating func send(
        _ page: EventPage, of topic: Topic, isSingleReplay: Bool, to stream: inout Subscriber,
        in store: inout Store
    ) -> PageOutcome {
        let source = Int(page.head.from)
        if !isSingleReplay { stream.advance(to: page.head.seq, on: source, in: &positions) }
        if stream.isTranslated { return .goesOn }
        let ofLog =
            page.head.wantsEntries ? sendEntries(page, of: topic, to: &stream, in: &store) : nil
        if let ofLog, ofLog != .goesOn { return ofLog }
        for (index, entry) in page.entries.enumerated() where ofLog == nil {
            let isLast = index == page.entries.count - 1
            // With one topic on one shard, the client can resume after any of the missed changes.
            if isSingleReplay { stream.advance(to: entry.seq, on: source, in: &positions) }
            let withID = isSingleReplay || isLast && stream.catchUpCount == 0
            if let logHead = LogEventHead(in: entry.text.bytes) {
                replay(entry, head: logHead, of: topic, withID: withID, to: &stream, in: &store)
            } else if let long = entry.long {
                sendLongEvent(long, withID: withID, to: &stream, in: &store)
            } else if isLast, !withID {
                sendOpenEvent(entry.text.bytes, to: &stream, in: &store)
            } else {
                sendEvent(entry.text.bytes, withID: withID, to: &stream, in: &store)
            }
        }
        guard stream.catchUpCount == 0, !stream.isCurrent else { return .goesOn }
        stream.advance(to: page.head.seq, on: source, in: &positions)
        stream.becomeCurrent()
        guard ofLog == nil else { return .goesOn }
        // Some clients deliver an id without data as an empty message. So a bare id is sent only if
        // the client needs it to resume, or if it ends the previous message.
        if stream.skipsInitial || stream.output.isUnterminated,
            page.entries.isEmpty || isSingleReplay
        {
            sendID(to: &stream)
        } else if page.entries.isEmpty {
            // Until it learns that nothing more comes, a client shows records that are gone.
            sendHeartbeat(to: &stream, in: &store)
        }
        return .goesOn
    }
}
