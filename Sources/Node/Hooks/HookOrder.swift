import Accounts
import Hooks
import HTTPAPI
import Identity
import Keyspace
import Machine
import Storage
import Wire

/// A request about hooks, as shard 0 carries it out.
struct HookOrder {
    enum Verb {
        case list(after: [UInt8], limit: Int)
        case get, put(Hook), delete
        case see(Subject, LogOffset)
        case pushKey
    }

    typealias Answer = (status: HTTPStatus, body: [UInt8])

    /// Users can make no more hooks when the node has this many records of hooks.
    private static let recordsMax = 1_000_000
    /// A `seen` may reach the sender before the entry does, or while no node sends.
    private static let seenLifeMs: Int64 = 3_600_000
    /// Without a bound, one user's `seen` records could use up `recordsMax`.
    private static let seenOfPrincipalMax = 256

    var verb: Verb
    /// The hook's id; for a list, what all ids begin with.
    let id: [UInt8]
    let asker: Asker
    /// It came to `/admin/hooks`.
    let isOfAll: Bool

    var writes: Bool {
        switch verb {
        case .list, .get, .pushKey: false
        case .put, .delete, .see: true
        }
    }

    func run(_ service: HookService, _ store: inout Store) -> Answer {
        if case .list(let after, let limit) = verb {
            return (.ok, Array(list(after: after, limit: limit, service, &store).utf8))
        }
        if case .pushKey = verb {
            guard let key = store.value(.pushKey).flatMap({ WebPush.Key(secret: $0) }) else {
                return Self.error(.serviceUnavailable, "The key for Web Push is not made yet")
            }
            return (.ok, Array("{\"key\":\"".utf8) + key.publicText + Array("\"}".utf8))
        }
        let old = service.living(store.hook(id), &store)
        if case .put(let hook) = verb { return put(hook, replacing: old?.hook, service, &store) }
        guard let old, isShown(old.hook, &store) else {
            return Self.error(.notFound, "There is no hook of this name")
        }
        switch verb {
        case .delete: return Self.refusal(service.delete(id, &store)) ?? (.noContent, [])
        case .see(let log, let offset):
            guard old.hook.covers(log) else {
                return Self.error(.badRequest, "The hook's topics do not name this log")
            }
            let name = HookRecord.seen(id: id, digest: log.digest)
            guard offset > service.seen(name, &store)?.offset ?? .zero else {
                return (.noContent, [])
            }
            if store.record(name) == nil { makeRoomForSeen(&store) }
            let status =
                isFull(&store)
                ? .outOfMemory
                : store.write(
                    name, Array(offset.text.utf8) + log.text, of: asker.principal,
                    expiry: .at(store.wallMs + old.hook.waitMs + Self.seenLifeMs))
            service.adopt(name.key, &store)
            return Self.refusal(status) ?? (.noContent, [])
        default: return (.ok, Array(text(old, service, &store).utf8))
        }
    }

    private func put(
        _ hook: Hook, replacing old: Hook?, _ service: HookService, _ store: inout Store
    )
        -> Answer
    {
        if let why = refusal(of: hook, &store) { return Self.error(.forbidden, why) }
        if let old, old.isPush != hook.isPush || !isShown(old, &store) {
            return Self.error(
                .conflict, "A hook of another kind, or of other topics, has this name: take another"
            )
        }
        if old == nil, !asker.mayAdminister {
            var after: [UInt8] = []
            let own = HookRecord.hook(id: Array(id.prefix(Identifier.textCount + 1))).key
            let count = (store.hookKeys(own, after: &after, count: Hook.ofPrincipalMax) ?? []).count
            {
                guard case .hook(let id) = HookRecord($0) else { return false }
                return service.living(store.hook(id), &store) != nil
            }
            guard count < Hook.ofPrincipalMax, !isFull(&store) else {
                return Self.error(
                    .tooManyRequests,
                    count < Hook.ofPrincipalMax
                        ? "The node has too many hooks" : "You have 32 hooks: delete one")
            }
        }
        var hook = hook
        hook.begin(atMs: store.wallMs, replacing: old)
        let status = store.write(
            .hook(id: id), hook.encoded, of: asker.principal,
            expiry: hook.isPush ? .at(hook.putMs + Hook.pushLifeMs) : .never)
        if let refusal = Self.refusal(status) { return refusal }
        service.adopt(HookRecord.hook(id: id).key, &store)
        var text = text(
            StoredHook(id: id, number: store.hookNumber(id), hook: hook), service, &store)
        if old == nil, !hook.isPush {
            text = text.dropLast() + ",\"secret\":\"\(Delivery.text(ofSecret: hook.secret))\"}"
        }
        return (old == nil ? .created : .ok, Array(text.utf8))
    }

    /// Deletes the asker's oldest `seen` if there are too many. The sender has long heard of it.
    private func makeRoomForSeen(_ store: inout Store) {
        guard !asker.mayAdminister else { return }
        var after: [UInt8] = []
        let own = HookRecord.seen(id: Array(id.prefix(Identifier.textCount + 1)), digest: []).key
        let keys = store.hookKeys(own.dropLast(), after: &after, count: Self.seenOfPrincipalMax)
        guard let keys, keys.count == Self.seenOfPrincipalMax else { return }
        let dated = keys.compactMap { HookRecord($0) }.compactMap { name in
            store.record(name).map { (name: name, stamp: $0.stamp) }
        }
        if let oldest = dated.min(by: { $0.stamp < $1.stamp }) { store.write(oldest.name, nil) }
    }

    private func isFull(_ store: inout Store) -> Bool {
        !asker.mayAdminister && store.keyspace.count(of: ReservedTable.hooks) >= Self.recordsMax
    }

    /// Why the asker could not make this hook. The rule is that of `subscribe`.
    private func refusal(of hook: Hook, _ store: inout Store) -> StaticString? {
        guard hook.isPush || asker.mayAdminister else { return "Only the admin may make a webhook" }
        for topic in hook.topics + [hook.unless].compactMap(\.self) {
            let why: StaticString? = unsafe topic.withParts(asTopic: true) { name, key in
                let table = unsafe store.table(name, adding: false)
                let rules = table.map { store.rules(of: $0) } ?? store.registry.inherited
                let lists = store.topicLists(of: asker) ?? []
                let isNamed = unsafe lists.withUnsafeBytes {
                    topic.isPrefix
                        ? unsafe Grants.touch($0, .read, table: name, prefix: key)
                        : unsafe Grants.name($0, .read, table: name, key: key)
                }
                let access = table.map { store.reading($0, asker) }
                let isAdmitted =
                    access.map { unsafe topic.isPrefix ? $0.admits(prefix: key) : $0.admits(key) }
                    ?? rules.reading(asker).admits(isNamed: isNamed)
                return isAdmitted ? nil : Store.mayNotRead(rules, asker)
            }
            if let why { return why }
        }
        return nil
    }

    /// A narrowed credential sees only the hooks that it could make.
    private func isShown(_ hook: Hook, _ store: inout Store) -> Bool {
        let isNarrowed = asker.grants != 0 || asker.rights.contains(.readsNothing) || !hook.isPush
        return asker.mayAdminister || !isNarrowed || refusal(of: hook, &store) == nil
    }

    private func list(after: [UInt8], limit: Int, _ service: HookService, _ store: inout Store)
        -> String
    {
        let prefix = HookRecord.hook(id: id).key
        var place = after.isEmpty ? [] : prefix + after
        var texts: [String] = []
        for key in store.hookKeys(prefix, after: &place, count: limit) ?? [] {
            guard case .hook(let id) = HookRecord(key),
                let stored = service.living(store.hook(id), &store), isShown(stored.hook, &store)
            else { continue }
            texts.append(text(stored, service, &store))
        }
        let last = String(decoding: place.dropFirst(prefix.count), as: UTF8.self)
        let isMore = !place.isEmpty && store.hookKeys(prefix, after: &place, count: 1) != nil
        return
            "{\"hooks\":[\(texts.joined(separator: ","))],\"next\":\(isMore ? "\"\(last)\"" : "null")}"
    }

    private func text(_ stored: StoredHook, _ service: HookService, _ store: inout Store) -> String
    {
        func quoted(_ text: [UInt8]?) -> String {
            text.map { unsafe $0.withUnsafeBytes { unsafe HookReading.quoted($0) } } ?? "null"
        }
        let hook = stored.hook
        let status = service.status(of: stored, &store)
        let owner = service.asker(of: hook, &store).map {
            unsafe Array(store.owners.name(of: $0.principal.rawValue))
        }
        // The path of an endpoint is the browser's secret.
        let url = hook.isPush ? Destination(hook.url)?.origin : hook.url
        let wait = hook.waitMs % 1000 == 0 ? "\(hook.waitMs / 1000)s" : "\(hook.waitMs)ms"
        return """
            {\(isOfAll ? "\"id\":\(quoted(stored.id))," : "")"name":"\(HookService.name(stored.id))",\
            "owner":\(quoted(owner)),"kind":"\(hook.isPush ? "push" : "webhook")",\
            "topics":[\(hook.topics.map { quoted($0.text) }.joined(separator: ","))],\
            "url":\(quoted(url)),"wait":"\(wait)","unless":\(quoted(hook.unless?.text)),\
            "owed":\(status.owed),"last_error":\(quoted(status.lastError.map { Array($0.utf8) })),\
            "last_error_at":\(status.lastError == nil ? "null" : "\(status.lastErrorMs)"),\
            "stopped":\(status.isStopped(hook)),\
            "expires_at":\(hook.isPush ? "\(hook.putMs + Hook.pushLifeMs)" : "null")}
            """
    }

    static func error(_ status: HTTPStatus, _ sentence: StaticString) -> Answer {
        (status, ErrorText(sentence).body)
    }

    private static func refusal(_ status: Reply.Status) -> Answer? {
        switch status {
        case _ where status.isStored: nil
        case .unwritable: error(.serviceUnavailable, "The disk takes no writes: see /ready")
        case .overQuota: error(.insufficientStorage, "This would exceed your quota: delete records")
        default: error(.insufficientStorage, "The node is at --max-memory")
        }
    }
}
