public import Accounts
public import Buffers
import Glibc
public import Hooks
import Identity
import Keyspace
public import Machine
public import Options
import Pusher
public import Replication
public import Storage
public import Synchronization

/// Users make push hooks, so these have a backlog of their own and never hold back a webhook.
struct HookBacklogs {
    var webhooks = Backlog()
    var pushes = Backlog()
    /// Counts the scans. A new one ends the one before.
    var scan = 0

    subscript(isPush isPush: Bool) -> Backlog {
        get { isPush ? pushes : webhooks }
        _modify { if isPush { yield &pushes } else { yield &webhooks } }
    }

    var hasMissed: Bool { !webhooks.missed.isEmpty || !pushes.missed.isEmpty }
    var hasDispatchedEarlier: Bool { webhooks.hasDispatchedEarlier && pushes.hasDispatchedEarlier }

    mutating func beginPeriod() {
        webhooks.beginPeriod()
        pushes.beginPeriod()
    }
}

/// What the shards, the `HookService` on shard 0 and the sender thread share.
public final class HookExchange: @unchecked Sendable {
    struct Post {
        let number: UInt64
        let delivery: Delivery
        /// The VAPID key, for a push.
        let pushKey: [UInt8]
    }

    struct PostResult {
        let number: UInt64
        /// 0: there was none, for this reason.
        var status = 0
        var reason = ""
        /// What the receiver has said, unless it has accepted the request. See `PushService.reason`.
        var words: [UInt8] = []
        var retryAfterS: Int64 = 0
    }

    /// A node that takes over must still find the deletions that the last sender had not stored.
    private static let tombstoneLifeMs = Checkpoint.lagMsMax
    private static let stopMs: UInt64 = 500

    public let pushContact: String?
    /// From `VAPID_PRIVATE_KEY`. It takes the place of the stored key.
    private let givenPushKey: WebPush.Key?
    public let rules: AddressRules
    public let credentials: SharedCredentials
    public let cluster: ClusterExchange
    let log: Logger
    let pusherApp: PusherApp?
    let pusherURL: [UInt8]?
    let startMs = Int64(Clock.wallMs())
    /// By the monotonic clock. The thread sends them without shard 0.
    let notices = Guarded(NoticeQueue())
    let backlogs = Guarded(HookBacklogs())
    let posts = Guarded<[Post]>([])
    let results = Guarded<[PostResult]>([])
    let requestMemory: Guarded<RequestMemory>
    let longBodies: LongBodies
    let metrics = Guarded(HookMetrics())
    /// When the thread calls shard 0 next, by the monotonic clock. So the shards' loop needs no
    /// timer for hooks.
    let alarmMs = Atomic(UInt64.max)
    let isStopping = Atomic(false)
    let isRunning = Atomic(false)
    /// Whether the node has hooks.
    let hasHooks = Atomic(false)
    /// The time of the oldest change that a webhook has missed, at any node. Its scan needs the
    /// tombstones since.
    let missedSinceMs = Atomic(Int64.max)
    public let isServiceWoken = Atomic(false)
    private let waker = Guarded<Waker?>(nil)
    /// Only shard 0 uses it.
    public lazy var service = HookService(self)

    public init(
        _ configuration: Configuration, credentials: SharedCredentials,
        cluster: ClusterExchange, clientMemory: ClientMemory, log: Logger
    ) throws(LoadFailure) {
        givenPushKey = try Self.readPushSettings(configuration, log: log)
        requestMemory = Guarded(RequestMemory(countedIn: clientMemory))
        longBodies = LongBodies(clientBytesMax: clientMemory.bytesMax)
        pushContact = configuration.pushContact
        rules = AddressRules(allowed: configuration.pushNetworks)
        self.credentials = credentials
        self.cluster = cluster
        self.log = log
        pusherApp = PusherApp(configuration)
        pusherURL = pusherApp?.webhookURL.map { Array($0.utf8) }
        hasHooks.store(pusherURL != nil, ordering: .relaxed)
    }

    /// Warns of settings with which no push would arrive, and returns the key that they give.
    private static func readPushSettings(_ configuration: Configuration, log: Logger)
        throws(LoadFailure) -> WebPush.Key?
    {
        if let fault = configuration.pushContact.flatMap(PushService.fault(ofContact:)) {
            log.warn(
                "push contact", ("why", "Apple's push service refuses it, because \(fault)"),
                ("hint", "give --push-contact a real address, such as mailto:ops@your-domain.com"))
        }
        guard let text = configuration.vapidPrivateKey else { return nil }
        guard let key = WebPush.Key(text: Array(text.exposed.utf8)) else {
            throw LoadFailure(
                "VAPID_PRIVATE_KEY is no private key: give its 32 bytes in base64url, which are 43 "
                    + "characters. docs/guides/web-push.md shows how to get them from a PEM file")
        }
        if configuration.pushContact == nil {
            log.warn("Web Push is off", ("hint", "VAPID_PRIVATE_KEY needs --push-contact as well"))
        }
        return key
    }

    /// The secret of the VAPID key. nil: it is not made yet.
    func pushKey(in store: inout Store) -> [UInt8]? {
        givenPushKey?.secret ?? store.hookRecordValue(.pushKey)
    }

    public var currentMetrics: HookMetrics {
        var all = metrics.withLock { $0 }
        all.add(notices.withLock { $0.metrics })
        return all
    }

    /// What hooks hold of client memory. Only shard 0 may ask.
    public var heldBytes: Int { service.heldBytes + requestMemory.withLock { $0.heldBytes } }

    public var isInUse: Bool { hasHooks.load(ordering: .relaxed) }

    public func tombstoneCutoffMs(at nowMs: Int64) -> Int64 {
        isInUse ? min(nowMs, missedSinceMs.load(ordering: .relaxed)) - Self.tombstoneLifeMs : .max
    }

    /// The same for tombstones of earlier runs too. However old they are, a start scans them for
    /// changes that it has yet to send.
    public func snapshotCutoffMs(at nowMs: Int64) -> Int64 {
        let cutoffMs = tombstoneCutoffMs(at: nowMs)
        return cutoffMs < startMs ? .min : cutoffMs
    }

    /// Makes shard 0 run `runHookService`.
    public func wakeService() {
        guard !isServiceWoken.exchange(true, ordering: .sequentiallyConsistent) else { return }
        cluster.send(.hooks, to: 0)
    }

    /// Moves committed changes to the backlog of shard 0.
    /// Returns the keys of the records of `ReservedTable.hooks` among them, which have all expired.
    public func moveChangesToBacklog(of store: inout Store) -> [[UInt8]] {
        var ownKeys: [[UInt8]] = []
        var triggers: [HookTrigger] = []
        let safe = store.deliverable
        while triggers.count < 1024, let change = store.hooked.changes.first {
            guard change.position <= safe else {
                _ = store.ensureDurable(upTo: change.position)
                break
            }
            store.hooked.removeFirst()
            if change.table == ReservedTable.hooks {
                ownKeys.append(change.key)
            } else {
                triggers.append(store.hookTrigger(for: change))
            }
        }
        var missed = MissedChanges()
        for (owner, sinceMs) in store.hooked.takeMissed() {
            missed.add(MissedChanges(of: store.hookTenant(for: owner), sinceMs: sinceMs))
        }
        guard !triggers.isEmpty || !missed.isEmpty else { return ownKeys }
        let filter = store.hooked.filter
        let bytesMax = store.replyMemory.client.bytesMax / 4
        backlogs.withLock { backlogs in
            for trigger in triggers {
                var hasWebhook = false
                var hasPush = false
                _ = trigger.subject.withParts { table, key in
                    filter?.hasTopic(table: table, key: key) {
                        hasWebhook = hasWebhook || backlogs.webhooks.topics.contains($0)
                        hasPush = hasPush || backlogs.pushes.topics.contains($0)
                        return false
                    }
                }
                if hasWebhook { backlogs.webhooks.add(trigger, bytesMax: bytesMax) }
                if hasPush { backlogs.pushes.add(trigger, bytesMax: bytesMax / 2) }
            }
            backlogs.webhooks.missed.add(missed)
            if !backlogs.pushes.topics.isEmpty { backlogs.pushes.missed.add(missed) }
        }
        wakeService()
        return ownKeys
    }

    /// Makes the thread call shard 0 at this time of day, unless it will do so earlier.
    public func scheduleServiceWake(atMs dueMs: Int64?, in store: inout Store) {
        guard let dueMs else { return }
        let alarmMs = store.nowMs + UInt64(min(max(0, dueMs - store.wallMs), 60_000))
        // Not `Atomic.min`: see docs/internals/compiler-workarounds.md.
        guard alarmMs < self.alarmMs.load(ordering: .sequentiallyConsistent) else { return }
        self.alarmMs.store(alarmMs, ordering: .sequentiallyConsistent)
        wakeSender()
    }

    /// Wakes the thread. The first call starts it.
    public func wakeSender() {
        do throws(SystemError) {
            try waker.withLock { (waker) throws(SystemError) in
                if waker == nil { waker = try HookSender.start(self) }
                waker?.wake()
            }
        } catch {
            // The next change tries again.
            alarmMs.store(.max, ordering: .sequentiallyConsistent)
            log.error("hooks can't be sent", ("error", "\(error)"))
        }
    }

    /// Wakes the thread if it has been started.
    public func wakeSenderIfStarted() { waker.withLock { $0?.wake() } }

    /// Waits until the thread has left libcurl, whose OpenSSL is torn down at exit.
    public func stopSender() {
        isStopping.store(true, ordering: .sequentiallyConsistent)
        wakeSenderIfStarted()
        let endMs = Clock.monotonicMs() + Self.stopMs
        while isRunning.load(ordering: .acquiring), Clock.monotonicMs() < endMs { usleep(1000) }
    }
}
