import Accounts
import Buffers
public import HTTPAPI
public import Hooks
import Identity
public import Keyspace
import Machine
import Safety
public import Storage
public import Wire

/// A request about hooks, as shard 0 carries it out.
public struct HookOrder: Sendable {
    public enum Verb: Sendable {
        case list(after: [UInt8], limit: Int, owner: [UInt8]?)
        case get, put(Hook), delete
        case see(Subject, LogOffset)
        case pushKey
    }

    private struct Page {
        var hooks: [StoredHook] = []
        /// The cursor of the next page.
        var next: String?

        /// Hooks of one name stay on one page, because the cursor is a name.
        mutating func mergeByName(_ others: [StoredHook], limit: Int) {
            hooks += others
            hooks.sort { HookService.name($0.id) < HookService.name($1.id) }
            if hooks.count > limit {
                let last = HookService.name(hooks[limit - 1].id)
                next = min(next ?? last, last)
            }
            if let next { hooks.removeAll { HookService.name($0.id) > next } }
        }
    }

    public typealias HTTPReply = (status: HTTPStatus, body: ReplyBody)

    /// Users can make no more hooks when the node has this many records of hooks.
    private static let recordsMax = 1_000_000
    /// A `seen` may reach the sender before the entry does, or while no node sends.
    private static let seenLifeMs: Int64 = 3_600_000
    /// Without a bound, one user's `seen` records could use up `recordsMax`.
    private static let seenOfPrincipalMax = 256

    /// A page of one owner's hooks looks at this many hooks at most.
    private static let skippedMax = 20_000

    private static let adminName = Array("admin".utf8)

    public var verb: Verb
    /// The hook's id; for a list, what all ids begin with.
    private var id: [UInt8]
    let caller: Caller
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
        case .put, .delete, .see: true
        }
    }

    /// Whether it needs the key for Web Push, and that is not made yet.
    public func lacksPushKey(_ store: inout Store) -> Bool {
        switch verb {
        case .pushKey: unsafe store.record(.pushKey) == nil
        case .put(let hook): unsafe hook.isPush && store.record(.pushKey) == nil
        default: false
        }
    }

    /// All credentials of the admin own the same hooks.
    private var isForAdminHooks: Bool { caller.mayAdminister && !isOfAll }

    /// Does a slice of the work that must precede `run`. False: call it again in the next turn.
    public func prepare(_ service: HookService, _ store: inout Store) -> Bool {
        !caller.mayAdminister || service.legacyAdminHooks.scan(&store)
    }

    public func run(_ service: HookService, _ store: inout Store) -> HTTPReply {
        var order = self
        if isForAdminHooks {
            let user = store.owners.identifier(of: caller.principal.rawValue)
            let name = Array(HookService.name(id).utf8)
            order.id = service.legacyAdminHooks.id(named: name, for: user, &store)
        }
        return order.execute(service, &store)
    }

    private func execute(_ service: HookService, _ store: inout Store) -> HTTPReply {
        if case .list(let after, let limit, let owner) = verb {
            return (.ok, .json(list(after, limit: limit, owner: owner, service, &store).bytes))
        }
        if case .pushKey = verb {
            guard let key = store.value(.pushKey).flatMap({ WebPush.Key(secret: $0) }) else {
                return Self.error(.serviceUnavailable, "The key for Web Push does not exist yet")
            }
            return (.ok, .json(JSONText(["key": JSONText(string: key.publicText)]).bytes))
        }
        let old = service.living(store.hook(id), &store)
        if case .put(let hook) = verb { return put(hook, replacing: old?.hook, service, &store) }
        guard let old, isShown(old.hook, &store) else {
            return Self.error(.notFound, "There is no hook with this name")
        }
        switch verb {
        case .delete: return Self.refusal(service.delete(id, &store)) ?? (.noContent, .json([]))
        case .see(let log, let offset):
            guard old.hook.covers(log) else {
                return Self.error(.badRequest, "The hook's topics do not name this log")
            }
            let name = HookRecord.seen(id: id, digest: log.digest)
            guard offset > service.seen(name, &store)?.offset ?? .zero else {
                return (.noContent, .json([]))
            }
            if unsafe store.record(name) == nil { makeRoomForSeen(&store) }
            let status =
                isFull(&store)
                ? .outOfMemory
                : store.write(
                    name, Array(offset.text.utf8) + log.text, of: caller.principal,
                    expiry: .at(store.wallMs + old.hook.waitMs + Self.seenLifeMs))
            service.adopt(name.key, &store)
            return Self.refusal(status) ?? (.noContent, .json([]))
        default: return (.ok, .json(text(old, service, &store).bytes))
        }
    }

    private func put(
        _ hook: Hook, replacing old: Hook?, _ service: HookService, _ store: inout Store
    )
        -> HTTPReply
    {
        if let why = refusal(of: hook, &store) { return Self.error(.forbidden, why) }
        if let old, old.isPush != hook.isPush || !isShown(old, &store) {
            return Self.error(
                .conflict,
                "A hook of another kind, or with other topics, has this name: choose another"
            )
        }
        if old == nil, !caller.mayAdminister {
            var after: [UInt8] = []
            let own = HookRecord.hook(id: Array(id.prefix(Identifier.textCount + 1))).key
            let count = (store.hookKeys(own, after: &after, count: Hook.ofPrincipalMax) ?? []).count
            {
                guard case .hook(let id) = HookRecord($0) else { return false }
                return service.living(store.hook(id), &store) != nil
            }
            let hasRoom = count < Hook.ofPrincipalMax || caller.isBackend
            guard hasRoom, !isFull(&store) else {
                return Self.error(
                    .tooManyRequests,
                    hasRoom ? "The node has too many hooks" : "You have 32 hooks: delete one")
            }
        }
        if !caller.mayAdminister, hook.topics.count > old?.topics.count ?? 0,
            service.indexBytes > store.replyMemory.client.bytesMax / 4
        {
            return Self.error(.tooManyRequests, "The node has too many hooks for --client-memory")
        }
        var hook = hook
        hook.begin(atMs: store.wallMs, replacing: old)
        let status = store.write(
            .hook(id: id), hook.encoded, of: caller.principal,
            expiry: hook.isPush ? .at(hook.putMs + Hook.pushLifeMs) : .never)
        if let refusal = Self.refusal(status) { return refusal }
        service.adopt(HookRecord.hook(id: id).key, &store)
        var text = text(
            StoredHook(id: id, number: store.hookNumber(id), hook: hook), service, &store)
        if old == nil, !hook.isPush {
            text = text.addingFields(of: JSONText(["secret": Delivery.text(ofSecret: hook.secret)]))
        }
        return (old == nil ? .created : .ok, .json(text.bytes))
    }

    /// Deletes the caller's oldest `seen` if there are too many. Its sender got the answer long ago.
    private func makeRoomForSeen(_ store: inout Store) {
        guard !caller.hasNoUserLimits else { return }
        var after: [UInt8] = []
        let own = HookRecord.seen(id: Array(id.prefix(Identifier.textCount + 1)), digest: []).key
        let keys = store.hookKeys(own.dropLast(), after: &after, count: Self.seenOfPrincipalMax)
        guard let keys, keys.count == Self.seenOfPrincipalMax else { return }
        let dated = keys.compactMap { HookRecord($0) }.compactMap { name in
            unsafe store.record(name).map { unsafe (name: name, stamp: $0.stamp) }
        }
        if let oldest = dated.min(by: { $0.stamp < $1.stamp }) { store.write(oldest.name, nil) }
    }

    private func isFull(_ store: inout Store) -> Bool {
        !caller.mayAdminister
            && store.keyspace.recordCount(of: ReservedTable.hooks) >= Self.recordsMax
    }

    /// Why the caller could not make this hook. The rule is that of `subscribe`.
    private func refusal(of hook: Hook, _ store: inout Store) -> StaticString? {
        guard hook.isPush || caller.mayAdminister else {
            return "Only the admin may make a webhook"
        }
        for topic in hook.topics + [hook.unless].compactMap(\.self) {
            let why: StaticString? = topic.withParts(asTopic: true) { name, key in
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
            if let why { return why }
        }
        return nil
    }

    /// A narrowed credential sees only the hooks that it could make.
    private func isShown(_ hook: Hook, _ store: inout Store) -> Bool {
        let isNarrowed = caller.grants != 0 || caller.rights.contains(.readsNothing) || !hook.isPush
        return caller.mayAdminister || !isNarrowed || refusal(of: hook, &store) == nil
    }

    private func list(
        _ after: [UInt8], limit: Int, owner: [UInt8]?, _ service: HookService, _ store: inout Store
    )
        -> JSONText
    {
        let prefix = HookRecord.hook(id: id).key
        var place = after.isEmpty ? [] : prefix + after
        func listed(_ id: [UInt8]) -> StoredHook? {
            guard owner == nil || owner == ownerName(ofHook: id, service, &store),
                let stored = service.living(store.hook(id), &store), isShown(stored.hook, &store)
            else { return nil }
            return stored
        }
        var page = Page()
        var left = owner == nil ? limit : Self.skippedMax
        while left > 0, page.hooks.count < limit,
            let keys = store.hookKeys(prefix, after: &place, count: limit - page.hooks.count)
        {
            left -= limit - page.hooks.count
            for key in keys {
                guard case .hook(let id) = HookRecord(key), let stored = listed(id) else {
                    continue
                }
                page.hooks.append(stored)
            }
        }
        let last = String(decoding: place.dropFirst(prefix.count), as: UTF8.self)
        if !place.isEmpty, store.hookKeys(prefix, after: &place, count: 1) != nil {
            page.next = last
        }
        if isForAdminHooks {
            let cursor = String(decoding: after, as: UTF8.self)
            let later = service.legacyAdminHooks.ids.filter { HookService.name($0) > cursor }
            page.mergeByName(later.compactMap { listed($0) }, limit: limit)
        }
        let texts = page.hooks.map { text($0, service, &store) }
        return JSONText(["hooks": texts, "next": JSONText(value: page.next)])
    }

    private func ownerName(ofHook id: [UInt8], _ service: HookService, _ store: inout Store)
        -> [UInt8]?
    {
        service.legacyAdminHooks.ids.contains(id) ? Self.adminName : store.ownerName(ofHook: id)
    }

    private func text(_ stored: StoredHook, _ service: HookService, _ store: inout Store)
        -> JSONText
    {
        func quoted(_ text: [UInt8]?) -> JSONText { text.map { JSONText(string: $0) } ?? .null }
        let hook = stored.hook
        let status = service.status(of: stored, &store)
        let owner = service.caller(of: hook, &store).map {
            hook.isOfAdmin ? Self.adminName : Array(store.owners.name(of: $0.principal.rawValue))
        }
        // The path of an endpoint is the browser's secret.
        let url = hook.isPush ? Destination(hook.url)?.origin : hook.url
        let wait = hook.waitMs % 1000 == 0 ? "\(hook.waitMs / 1000)s" : "\(hook.waitMs)ms"
        return JSONText([
            "id": isOfAll ? quoted(stored.id) : nil, "name": HookService.name(stored.id),
            "owner": quoted(owner), "kind": hook.isPush ? "push" : "webhook",
            "topics": hook.topics.map { quoted($0.text) }, "url": quoted(url), "wait": wait,
            "unless": quoted(hook.unless?.text), "parallel": hook.parallel, "owed": status.owed,
            "last_error": JSONText(value: status.lastError),
            "last_error_at": status.lastError == nil ? JSONText.null : status.lastErrorMs,
            "stopped": status.isStopped(hook),
            "expires_at": hook.isPush ? hook.putMs + Hook.pushLifeMs : JSONText.null,
        ])
    }

    public static func error(_ status: HTTPStatus, _ message: StaticString) -> HTTPReply {
        (status, .error(ErrorText(message)))
    }

    private static func refusal(_ status: Reply.Status) -> HTTPReply? {
        switch status {
        case _ where status.isStored: nil
        case .unwritable: error(.serviceUnavailable, "The disk refuses writes: see /ready")
        case .overQuota: error(.insufficientStorage, "This would exceed your quota: delete records")
        default: error(.insufficientStorage, "The node is at --max-memory")
        }
    }
}
