import Cluster
import Keyspace
import Pools
import Safety
import ShardRuntime
import Storage
import Wire

extension Message {
    /// Requests the data that a subscription needs to catch up. The topic's bytes follow, then the
    /// key after which a list continues.
    struct CatchUpRequest: MessageHead {
        static var kind: Kind { .subscriptionRequest }
        let kind = Self.kind
        let connection: UInt32
        let stream: UInt32
        let subscription: SubscriptionID
        let serial: UInt32
        let missing: SubscriptionState.Missing
        fileprivate(set) var caller: Caller
        let isKey: Bool
        /// The request is for a single key of a multi-key subscription.
        let isKeyUnderPrefix: Bool
        let table: TableNumber
        let byteCount: UInt32
        let afterCount: UInt32
        let hash: UInt64
        /// For a replay: the last change that the client has received.
        fileprivate(set) var seq: UInt64
        let tenant: Tenant
        fileprivate(set) var log: LogRequest?
        /// For a prefix of a spread table. The page lists the current groups.
        fileprivate(set) var listPosition: ListPosition? = nil
        /// In the request of another node: what its rules let the caller read.
        private(set) var reach = OwnerSet.nothing
        /// When the request first needed another node; 0 if it has not.
        fileprivate(set) var routedMs: UInt64 = 0
        /// When the caller's token expires.
        private(set) var endsAtMs = Int64.max
    }
}

/// Why a page can't be made now.
enum PageDelay: Error {
    case outOfMemory
    /// The page needs writes of other nodes.
    case missingWrites
}

/// A catch-up request on the shard of its topic. It may wait for memory or go to another node, and
/// is then answered anew, because the records may have changed.
struct PageRequest {
    private(set) var head: Message.CatchUpRequest
    let topic: Topic
    /// The key after which a list continues.
    let after: [UInt8]
    /// The subscriber's shard, or the outlet of a feed.
    let sender: Int

    init(_ head: Message.CatchUpRequest, key: [UInt8], after: [UInt8], from sender: Int) {
        self.head = head
        topic = Topic(head.table, isKey: head.isKey, hash: head.hash, key)
        self.after = after
        self.sender = sender
    }

    init(_ message: MessageView, from sender: Int) {
        let head = message.head(as: Message.CatchUpRequest.self)
        var body = message.body(after: head)
        let key = Array(body.read(count: head.byteCount))
        self.init(head, key: key, after: Array(body.read(count: head.afterCount)), from: sender)
    }

    /// Lends the request in the form in which it travels between shards.
    func withMessage(_ use: (MessageView) -> Void) {
        head.withMessage(
            bodyCount: topic.key.count + after.count,
            body: {
                $0.write(topic.key.bytes)
                $0.write(after.bytes)
            }, use: use)
    }

    /// Makes the page, which is delivered in order with the changes.
    func answer(on shard: inout Shard) {
        shard.store.ensureTableIsKnown(head.table)
        var request = self
        request.dropCallerIfExpired(atMs: shard.turn.wallMs)
        if let feeds = shard[.live].feeds, !feeds.route(&request, on: &shard) { return }
        shard.store.writeDeferredEvents(of: topic)
        var page = EventPage(answering: request.head, in: shard.store)
        do throws(PageDelay) {
            let ending =
                switch try LogPages(request)?.addEntries(to: &page, on: &shard) {
                case let ending?: ending
                case nil: try request.addMissingRecords(to: &page, in: &shard.store)
                }
            page.finish(ending, of: request, countedIn: shard.clientMemory)
        } catch .outOfMemory {
            return request.withMessage {
                shard.queueUntilMemoryIsFree($0, from: sender, for: head.tenant)
            }
        } catch {
            let name = RecordName(table: topic.table, key: topic.key)
            return shard.afterCatchingUp(onLog: name) { [request] shard, hasAll in
                var request = request
                request.head.log?.hasAllWrites = hasAll
                request.answer(on: &shard)
            }
        }
        let isSynced = shard.store.keyspace.clock.last <= shard.store.commitPoint.syncedStamp
        let position = isSynced ? 0 : shard.store.keyspace.position
        shard.states[.live].publisher.enqueue(
            page, for: sender, revealing: position, in: &shard.storage.store)
    }

    /// A request may wait for memory or another node for longer than its token lasts.
    mutating func dropCallerIfExpired(atMs nowMs: Int64) {
        if nowMs >= head.endsAtMs { head.caller = .nobody }
    }

    // MARK: Spread tables

    /// No replay begins after a change that is yet to come, so the page says that history is gone.
    mutating func forbidReplay() { head.seq = .max }

    /// The request may need other nodes for some of `groups`. Returns how far it has listed them.
    mutating func beginRouting(among groups: GroupSet, at nowMs: UInt64) -> ListPosition {
        if head.routedMs == 0 { head.routedMs = nowMs }
        let position = head.listPosition ?? ListPosition(left: groups)
        if !head.isKey { head.listPosition = position }
        return position
    }

    /// The request waits for no other node now.
    mutating func endRouting() { head.routedMs = 0 }

    /// This shard lists the current groups of `position`, or with nil all that it has.
    mutating func listHere(_ position: ListPosition?) { head.listPosition = position }
}
