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
        case list(after: [UInt8], limit: Int, owner: [UInt8]?)
        case get, put(Hook), delete
        case markSeen(Subject, LogOffset)
        case pushKey
    }

    public typealias HTTPReply = (status: HTTPStatus, body: ReplyBody)

    /// What `decideChange` has decided.
    public enum Change {
        case put(Hook, isNew: Bool)
        case done(HTTPReply)
    }

    private static var noSuchHook: HTTPReply {
        errorReply(.notFound, "There is no hook with this name")
    }

    /// Users can make no more hooks when the node has this many records of hooks.
    private static let recordsMax = 1_000_000
    /// A `seen` may reach the sender before the entry does, or while no node sends.
    private static let seenLifeMs: Int64 = 3_600_000
    /// Without a bound, one user's `seen` records could use up `recordsMax`.
    private static let seenPerPrincipalMax = 256

    /// A page of one owner's hooks looks at this many hooks at most.
    private static let skippedMax = 20_000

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
    public func needsMissingPushKey(in store: inout Store) -> Bool {
        switch verb {
        case .pushKey: unsafe store.hookRecord(.pushKey) == nil
        case .put(let hook): unsafe hook.isPush && store.hookRecord(.pushKey) == nil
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
        if case .list(let after, let limit, let owner) = verb {
            return (
                .ok,
                .json(
                    listHooks(
                        after: after, limit: limit, owner: owner, service: service, in: &store
                    ).bytes)
            )
        }
        if case .pushKey = verb {
            guard let key = store.hookRecordValue(.pushKey).flatMap({ WebPush.Key(secret: $0) })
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
            let status =
                isAtRecordLimit(in: &store)
                ? .outOfMemory
                : store.writeHookRecord(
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
            return (.delete, .done((.noContent, .json([]))))
        }
        if let refusal = refusal(
            of: hook, replacing: old, drafted: drafted, service: service, in: &store)
        {
            return (.keep, .done(refusal))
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
        case .put(let hook, let isNew):
            let stored = StoredHook(id: id, number: store.hookNumber(id), hook: hook)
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
        if old == nil, !caller.isBackend,
            countOtherHooks(drafted: drafted, service: service, in: &store) >= Hook.perPrincipalMax
        {
            return Self.errorReply(.tooManyRequests, "You have 32 hooks: delete one")
        }
        if old == nil, isAtRecordLimit(in: &store) {
            return Self.errorReply(.tooManyRequests, "The node has too many hooks")
        }
        if hook.topics.count > old?.topics.count ?? 0,
            service.indexBytes > store.replyMemory.client.bytesMax / 4
        {
            return Self.errorReply(
                .tooManyRequests, "The node has too many hooks for --client-memory")
        }
        return nil
    }

    /// The caller's hooks, and those that may be about to be theirs.
    private func countOtherHooks(
        drafted: Set<RecordName>, service: HookService, in store: inout Store
    ) -> Int {
        var after: [UInt8] = []
        let own = HookRecord.hook(id: Array(id.prefix(Identifier.textCount + 1))).key
        // Revoked hooks may still be stored beside those that count.
        let stored = store.nextHookKeys(
            withPrefix: own, after: &after, count: 2 * Hook.perPrincipalMax)
        var keys = Set(
            (stored ?? []).filter {
                guard case .hook(let id) = HookRecord($0) else { return false }
                return service.hookUnlessRevoked(store.hook(id), in: &store) != nil
            })
        for name in drafted where name.table == ReservedTable.hooks && name.key.starts(with: own) {
            keys.insert(name.key)
        }
        return keys.subtracting([HookRecord.hook(id: id).key]).count
    }

    /// Makes the key for Web Push, unless there is one.
    public static func decidePushKey(stored: [UInt8]?) -> GuardUpdate {
        while stored == nil {
            let key = WebPush.Key(secret: Randomness.bytes(WebPush.Key.secretBytes))
            if let key { return .put(key.secret) }
        }
        return .keep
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

    private func isAtRecordLimit(in store: inout Store) -> Bool {
        !caller.mayAdminister
            && store.keyspace.recordCount(of: ReservedTable.hooks) >= Self.recordsMax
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

    private func listHooks(
        after: [UInt8], limit: Int, owner: [UInt8]?, service: HookService, in store: inout Store
    )
        -> JSONText
    {
        let prefix = HookRecord.hook(id: id).key
        var position = after.isEmpty ? [] : prefix + after
        func listed(_ id: [UInt8]) -> StoredHook? {
            guard owner == nil || owner == store.ownerName(ofHook: id),
                let stored = service.hookUnlessRevoked(store.hook(id), in: &store),
                isVisible(stored.hook, in: &store)
            else { return nil }
            return stored
        }
        var hooks: [StoredHook] = []
        var left = owner == nil ? limit : Self.skippedMax
        while left > 0, hooks.count < limit,
            let keys = store.nextHookKeys(
                withPrefix: prefix, after: &position, count: limit - hooks.count)
        {
            left -= limit - hooks.count
            for key in keys {
                guard case .hook(let id) = HookRecord(key), let stored = listed(id) else {
                    continue
                }
                hooks.append(stored)
            }
        }
        let last = String(decoding: position.dropFirst(prefix.count), as: UTF8.self)
        let hasMore =
            !position.isEmpty
            && store.nextHookKeys(withPrefix: prefix, after: &position, count: 1) != nil
        let texts = hooks.map { json(for: $0, service: service, in: &store) }
        return JSONText(["hooks": texts, "next": JSONText(value: hasMore ? last : nil)])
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
        // The path of an endpoint is the browser's secret.
        let url = hook.isPush ? Destination(hook.url)?.origin : hook.url
        let wait = hook.waitMs % 1000 == 0 ? "\(hook.waitMs / 1000)s" : "\(hook.waitMs)ms"
        return JSONText([
            "id": isOfAll ? quoted(stored.id) : nil,
            "name": HookService.hookName(fromID: stored.id),
            "owner": quoted(owner), "kind": hook.isPush ? "push" : "webhook",
            "topics": hook.topics.map { quoted($0.text) }, "url": quoted(url), "wait": wait,
            "unless": quoted(hook.unless?.text), "only": hook.isOnlyForUnread ? "unread" : nil,
            "parallel": hook.parallel,
            "owed": status.pendingCount,
            "last_error": JSONText(value: status.lastError),
            "last_error_at": status.lastError == nil ? JSONText.null : status.lastErrorMs,
            "stopped": status.isStopped(hook),
            "expires_at": hook.isPush ? hook.putMs + Hook.pushLifeMs : JSONText.null,
        ])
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
