import Buffers
public import HTTPAPI
public import Hooks
import Identity
public import Keyspace
import Machine
import Safety
public import Storage
public import Wire

/// A request about hooks, as shard 0 executes it.
public struct HookOperation: Sendable {
    public enum Verb: Sendable {
        case list(Listing)
        case get, put(Hook), delete
        case markSeen(Subject, LogOffset)
        case pushKey
    }

    /// Which hooks a page lists.
    public struct Listing: Sendable {
        /// The `next` of the previous page.
        public var after: [UInt8] = []
        public var limit = 100
        /// The name of their owner.
        public var owner: [UInt8]?
        /// A part of their owner, their name, their URL as it is shown, or one of their topics.
        public var search: [UInt8]?

        public init() {}
    }

    public typealias HTTPReply = (status: HTTPStatus, body: ReplyBody)

    /// What `decideChange` has decided.
    public enum Change {
        case put(Hook, isNew: Bool)
        case deleted(Hook)
        case done(HTTPReply)
    }

    private static var noSuchHook: HTTPReply {
        errorReply(.notFound, "There is no hook with this name")
    }

    /// A `seen` may reach the sender before the entry does, or while no node sends.
    private static let seenLifeMs: Int64 = 3_600_000
    /// Without a bound, one user's `seen` records could use up the memory of shard 0.
    private static let seenPerPrincipalMax = 256

    /// A page of a search looks at this many hooks, or bytes of their topics, in a few milliseconds.
    private static let searchedMax = 2000
    private static let searchedBytesMax = 128 << 10

    private static let adminName = Array("admin".utf8)

    public var verb: Verb
    /// The hook's id; for a list, what all ids begin with.
    private let id: [UInt8]
    public let caller: Caller
    /// It came to `/admin/hooks`.
    let isOfAll: Bool

    public init(verb: Verb, id: [UInt8], caller: Caller, isOfAll: Bool) {
        self.verb = verb
        self.id = id
        self.caller = caller
        self.isOfAll = isOfAll
    }

    public var writes: Bool {
        switch verb {
        case .list, .get, .pushKey: false
        case .put, .delete, .markSeen: true
        }
    }

    /// Whether it needs the key for Web Push, and that is not made yet.
    public func needsMissingPushKey(of hooks: HookExchange, in store: inout Store) -> Bool {
        switch verb {
        case .pushKey: hooks.pushKey(in: &store) == nil
        case .put(let hook): hook.isPush && hooks.pushKey(in: &store) == nil
        default: false
        }
    }

    /// The guard that the operation changes, by `decideChange`. nil: `run` does the operation.
    public var changedGuard: RecordName? {
        switch verb {
        case .put, .delete: HookRecord.hook(id: id).recordName
        case .list, .get, .markSeen, .pushKey: nil
        }
    }

    public func run(with service: HookService, in store: inout Store) -> HTTPReply {
        if case .list(let listing) = verb {
            return (.ok, .json(listHooks(listing, service: service, in: &store).bytes))
        }
        if case .pushKey = verb {
            guard
                let key = service.exchange.pushKey(in: &store).flatMap({ WebPush.Key(secret: $0) })
            else {
                return Self.errorReply(
                    .serviceUnavailable, "The key for Web Push does not exist yet")
            }
            return (.ok, .json(JSONText(["key": JSONText(string: key.publicText)]).bytes))
        }
        guard let old = service.hookUnlessRevoked(store.hook(id), in: &store),
            isVisible(old.hook, in: &store)
        else { return Self.noSuchHook }
        switch verb {
        case .markSeen(let log, let offset):
            guard old.hook.covers(log) else {
                return Self.errorReply(.badRequest, "The hook's topics do not name this log")
            }
            let name = HookRecord.seen(id: id, digest: log.digest)
            guard offset > service.readSeenRecord(name, in: &store)?.offset ?? .zero else {
                return (.noContent, .json([]))
            }
            if unsafe store.hookRecord(name) == nil { evictOldestSeenRecord(in: &store) }
            let status = store.writeHookRecord(
                name, Array(offset.text.utf8) + log.text, of: caller.principal,
                expiry: .at(store.wallMs + old.hook.waitMs + Self.seenLifeMs))
            service.applyRecordChange(key: name.key, in: &store)
            return Self.errorReply(forWrite: status) ?? (.noContent, .json([]))
        default: return (.ok, .json(json(for: old, service: service, in: &store).bytes))
        }
    }

    // MARK: Putting and deleting

    /// What a PUT or a DELETE makes of the hook's record. `drafted` has the records that are being
    /// changed together with it.
    public func decideChange(
        of stored: [UInt8]?, drafted: Set<RecordName>, with service: HookService,
        in store: inout Store
    ) -> (GuardUpdate, Change) {
        var old = stored.flatMap { Hook(encoded: $0) }
        if let hook = old, service.isRevoked(hook, atMs: store.wallMs) { old = nil }
        guard case .put(var hook) = verb else {
            guard let old, isVisible(old, in: &store) else {
                return (.keep, .done(Self.noSuchHook))
            }
            return (.delete, .deleted(old))
        }
        if let refusal = refusal(
            of: hook, replacing: old, drafted: drafted, service: service, in: &store)
        {
            return (.keep, .done(refusal))
        }
        // A change of a hook stops all shards of a cluster for a moment.
        if let old, hook.isNeedlessRenewal(of: old, atMs: store.wallMs),
            service.isRunning(id, in: &store)
        {
            return (.keep, .put(old, isNew: false))
        }
        hook.setTimestamps(atMs: store.wallMs, replacing: old)
        let expiry: Expiry = hook.isPush ? .at(hook.putMs + Hook.pushLifeMs) : .never
        return (
            .put(hook.encoded, expiry: expiry, owner: caller.principal),
            .put(hook, isNew: old == nil)
        )
    }

    /// The reply to a change that is in effect.
    public func reply(to change: Change, with service: HookService, in store: inout Store)
        -> HTTPReply
    {
        switch change {
        case .done(let reply): return reply
        case .deleted(let hook):
            service.reportEnd(ofHook: id, hook, cause: .deleted, in: &store)
            return (.noContent, .json([]))
        case .put(let hook, let isNew):
            let stored = StoredHook(
                id: id, number: store.hookNumber(id), hook: hook,
                expiresAtMs: hook.putMs + Hook.pushLifeMs)
            var text = json(for: stored, service: service, in: &store)
            if isNew, !hook.isPush {
                text = text.addingFields(
                    of: JSONText(["secret": Delivery.formatSecret(hook.secret)]))
            }
            return (isNew ? .created : .ok, .json(text.bytes))
        }
    }

    private func refusal(
        of hook: Hook, replacing old: Hook?, drafted: Set<RecordName>, service: HookService,
        in store: inout Store
    ) -> HTTPReply? {
        if let reason = refusalReason(for: hook, in: &store) {
            return Self.errorReply(.forbidden, reason)
        }
        if let old, old.isPush != hook.isPush || !isVisible(old, in: &store) {
            return Self.errorReply(
                .conflict,
                "A hook of another kind, or with other topics, has this name: choose another"
            )
        }
        guard !caller.mayAdminister else { return nil }
        guard hook.topics.count > old?.topics.count ?? 0 else { return nil }
        let space = service.indexSpace(in: &store)
        if !caller.isBackend {
            let others = otherHooks(drafted: drafted, service: service, in: &store)
            if old == nil, others.count >= Hook.perPrincipalMax {
                return Self.errorReply(.tooManyRequests, "You have 32 hooks: delete one")
            }
            // A hook that is not stored yet counts like this one.
            if space.isNearlyFull, !HookIndexSpace.isWithinShare(others.map { $0 ?? hook } + [hook])
            {
                return Self.errorReply(
                    .tooManyRequests,
                    "The node is nearly full of hooks, and yours have too many topics: delete one")
            }
        }
        guard space.isFull else { return nil }
        return Self.errorReply(.tooManyRequests, "The node has too many hooks for --client-memory")
    }

    /// The caller's other hooks, with nil for each that may be about to be theirs.
    private func otherHooks(
        drafted: Set<RecordName>, service: HookService, in store: inout Store
    ) -> [Hook?] {
        var after: [UInt8] = []
        let own = HookRecord.hook(id: Array(id.prefix(Identifier.textCount + 1))).key
        // Revoked hooks may still be stored beside those that count.
        let keys = store.nextHookKeys(
            withPrefix: own, after: &after, count: 2 * Hook.perPrincipalMax)
        var hooks: [[UInt8]: Hook?] = [:]
        for name in drafted where name.table == ReservedTable.hooks && name.key.starts(with: own) {
            hooks.updateValue(nil, forKey: name.key)
        }
        for key in keys ?? [] {
            guard case .hook(let id) = HookRecord(key),
                let stored = service.hookUnlessRevoked(store.hook(id), in: &store)
            else { continue }
            hooks.updateValue(stored.hook, forKey: key)
        }
        hooks.removeValue(forKey: HookRecord.hook(id: id).key)
        return Array(hooks.values)
    }

    /// Makes the key for Web Push, unless there is one. Also returns whether there is one afterwards.
    ///
    /// Push hooks without a stored key were made under a `VAPID_PRIVATE_KEY` that this node has not
    /// got. The push services would refuse all their pushes under a new key.
    public static func decidePushKey(stored: [UInt8]?, in store: inout Store) -> (GuardUpdate, Bool)
    {
        guard stored == nil else { return (.keep, true) }
        guard !store.hasPushHook() else { return (.keep, false) }
        while true {
            let key = WebPush.Key(secret: Randomness.bytes(WebPush.Key.secretBytes))
            if let key { return (.put(key.secret), true) }
        }
    }

    /// The reply if `decidePushKey` has made no key. It also raises a problem.
    public static func refuseWithoutPushKey() -> HTTPReply {
        HookService.reportMissingSetting("VAPID_PRIVATE_KEY")
        return errorReply(
            .serviceUnavailable,
            "The node was started without the VAPID_PRIVATE_KEY that its users have subscribed with"
        )
    }

    // MARK: Other parts

    /// Deletes the caller's oldest `seen` if there are too many. Its sender got the reply long ago.
    private func evictOldestSeenRecord(in store: inout Store) {
        guard !caller.hasNoUserLimits else { return }
        var after: [UInt8] = []
        let own = HookRecord.seen(id: Array(id.prefix(Identifier.textCount + 1)), digest: []).key
        let keys = store.nextHookKeys(
            withPrefix: own.dropLast(), after: &after, count: Self.seenPerPrincipalMax)
        guard let keys, keys.count == Self.seenPerPrincipalMax else { return }
        let dated = keys.compactMap { HookRecord($0) }.compactMap { name in
            unsafe store.hookRecord(name).map { unsafe (name: name, stamp: $0.stamp) }
        }
        if let oldest = dated.min(by: { $0.stamp < $1.stamp }) {
            store.writeHookRecord(oldest.name, nil)
        }
    }

    /// Why the caller could not make this hook. The rule is that of `subscribe`.
    private func refusalReason(for hook: Hook, in store: inout Store) -> StaticString? {
        guard hook.isPush || caller.mayAdminister else {
            return "Only the admin may make a webhook"
        }
        for topic in hook.topics + [hook.unless].compactMap(\.self) {
            let reason: StaticString? = topic.withParts(asTopic: true) { name, key in
                let table = store.table(name, adding: false)
                let rules = table.map { store.rules(of: $0) } ?? store.registry.inherited
                let lists = store.topicLists(of: caller) ?? []
                let isNamed = unsafe lists.withUnsafeBytes {
                    topic.isPrefix
                        ? unsafe Grants.overlapsPrefix(
                            $0.bytes, for: .read, table: name, prefix: key)
                        : unsafe Grants.matchesKey($0.bytes, for: .read, table: name, key: key)
                }
                let access = table.map { store.readAccess(to: $0, for: caller) }
                let isAdmitted =
                    access.map {
                        unsafe topic.isPrefix ? $0.mayList(prefix: key) : $0.mayDiscover(key)
                    }
                    ?? rules.readableOwners(for: caller).mayRevealExistence(isNamed: isNamed)
                return isAdmitted ? nil : Store.readRefusalReason(under: rules, for: caller)
            }
            if let reason { return reason }
        }
        return nil
    }

    /// A narrowed credential sees only the hooks that it could make.
    private func isVisible(_ hook: Hook, in store: inout Store) -> Bool {
        let isNarrowed = caller.grants != 0 || caller.rights.contains(.readsNothing) || !hook.isPush
        return caller.mayAdminister || !isNarrowed || refusalReason(for: hook, in: &store) == nil
    }

    private func listHooks(_ listing: Listing, service: HookService, in store: inout Store)
        -> JSONText
    {
        let prefix = HookRecord.hook(id: id).key
        let owner = isOfAll ? listing.owner : nil
        let prefixes = owner.map { Self.keyPrefixes(ofOwner: $0, in: &store) } ?? [prefix]
        var position = listing.after.isEmpty ? [] : prefix + listing.after
        func nextKeys(count: Int) -> [[UInt8]]? {
            for prefix in prefixes {
                let keys = store.nextHookKeys(withPrefix: prefix, after: &position, count: count)
                if let keys { return keys }
            }
            return nil
        }
        var hooks: [StoredHook] = []
        var left = listing.search == nil ? listing.limit : Self.searchedMax
        var bytesLeft = listing.search == nil ? Int.max : Self.searchedBytesMax
        while bytesLeft > 0, case let count = min(left, listing.limit - hooks.count), count > 0,
            let keys = nextKeys(count: count)
        {
            left -= count
            for key in keys {
                guard case .hook(let id) = HookRecord(key), let found = store.hook(id) else {
                    continue
                }
                bytesLeft -= found.hook.topics.reduce(0) { $0 + $1.text.count }
                if Self.matches(found, search: listing.search, in: &store),
                    let stored = service.hookUnlessRevoked(found, in: &store),
                    isVisible(stored.hook, in: &store)
                {
                    hooks.append(stored)
                }
                if bytesLeft <= 0 {
                    position = key
                    break
                }
            }
        }
        let last = String(decoding: position.dropFirst(prefix.count), as: UTF8.self)
        let hasMore = !position.isEmpty && nextKeys(count: 1) != nil
        let texts = hooks.map { json(for: $0, service: service, in: &store) }
        return JSONText(["hooks": texts, "next": JSONText(value: hasMore ? last : nil)])
    }

    /// In the order of the keys.
    private static func keyPrefixes(ofOwner name: [UInt8], in store: inout Store) -> [[UInt8]] {
        store.owners.identifiers(named: name.bytes)
            .map { HookRecord.hook(id: HookRecord.id(user: $0, name: [])).key }
            .sorted { $0.lexicographicallyPrecedes($1) }
    }

    private static func matches(_ stored: StoredHook, search: [UInt8]?, in store: inout Store)
        -> Bool
    {
        guard let search else { return true }
        let name = Array(HookService.hookName(fromID: stored.id).utf8)
        let owner = store.ownerName(ofHook: stored.id) ?? []
        let texts = [name, owner, shownURL(of: stored.hook) ?? []] + stored.hook.topics.map(\.text)
        return texts.contains { text in
            let starts = 0..<max(0, text.count - search.count + 1)
            return starts.contains {
                text.bytes.extracting($0..<$0 + search.count).equals(search.bytes)
            }
        }
    }

    private func json(for stored: StoredHook, service: HookService, in store: inout Store)
        -> JSONText
    {
        func quoted(_ text: [UInt8]?) -> JSONText { text.map { JSONText(string: $0) } ?? .null }
        let hook = stored.hook
        let status = service.status(of: stored, in: &store)
        let owner = service.creatorIdentity(of: hook, in: &store).map {
            hook.isOfAdmin ? Self.adminName : Array(store.owners.name(of: $0.principal.rawValue))
        }
        let last = hook.isPush ? store.lastPush(of: stored) : nil
        var error = status.lastError.map { (text: $0, timeMs: status.lastErrorMs) }
        if error == nil, let last, let refusal = last.refusal { error = (refusal, last.timeMs) }
        let wait = hook.waitMs % 1000 == 0 ? "\(hook.waitMs / 1000)s" : "\(hook.waitMs)ms"
        return JSONText([
            "id": isOfAll ? quoted(stored.id) : nil,
            "name": HookService.hookName(fromID: stored.id),
            "owner": quoted(owner), "kind": hook.isPush ? "push" : "webhook",
            "topics": hook.topics.map { quoted($0.text) }, "url": quoted(Self.shownURL(of: hook)),
            "wait": wait,
            "unless": quoted(hook.unless?.text), "only": hook.isOnlyForUnread ? "unread" : nil,
            "parallel": hook.parallel,
            "urgency": hook.isPush ? hook.urgency.rawValue : nil,
            "body": hook.isPush ? hook.body.rawValue : nil,
            "owed": status.pendingCount,
            "last_push": hook.isPush ? last.map(json(for:)) ?? .null : nil,
            "last_error": JSONText(value: error?.text),
            "last_error_at": JSONText(value: error?.timeMs),
            "stopped": status.isStopped(hook),
            "expires_at": hook.isPush ? stored.expiresAtMs : JSONText.null,
        ])
    }

    private func json(for push: LastPush) -> JSONText {
        JSONText([
            "time": push.timeMs, "status": JSONText(value: push.status),
            "reason": caller.mayAdminister && !push.reason.isEmpty ? push.reason : nil,
        ])
    }

    /// The path of an endpoint is the browser's secret.
    private static func shownURL(of hook: Hook) -> [UInt8]? {
        hook.isPush ? Destination(hook.url)?.origin : hook.url
    }

    public static func errorReply(_ status: HTTPStatus, _ message: StaticString) -> HTTPReply {
        (status, .error(ErrorText(message)))
    }

    private static func errorReply(forWrite status: Reply.Status) -> HTTPReply? {
        switch status {
        case _ where status.isStored: nil
        case .unwritable: errorReply(.serviceUnavailable, "The disk refuses writes: see /ready")
        case .overQuota:
            errorReply(.insufficientStorage, "This would exceed your quota: delete records")
        default: errorReply(.insufficientStorage, "The server is full: try again later")
        }
    }
}
