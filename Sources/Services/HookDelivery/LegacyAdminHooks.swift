import Hooks
import Identity
import Keyspace
import Storage

/// The admin's hooks that versions up to 1.2.0 stored under the `sub` of a signed token.
///
/// They keep their ids, because their pending deliveries name them. The admin's first request
/// looks for them, so a start pays nothing.
struct LegacyAdminHooks {
    /// The hooks that one turn looks at.
    private static let scanStepMax = 256

    private(set) var ids: Set<[UInt8]> = []
    private var lastScannedKey: [UInt8] = []
    private var isScanned = false

    /// Looks at a few more hooks. True: all have been seen.
    mutating func scanMore(in store: inout Store) -> Bool {
        if isScanned { return true }
        let keys = store.nextHookKeys(
            withPrefix: HookRecord.hook(id: []).key, after: &lastScannedKey, count: Self.scanStepMax
        )
        for key in keys ?? [] { applyRecordChange(key: key, in: &store) }
        isScanned = keys == nil
        return isScanned
    }

    /// Follows a changed record. A restore, or a copy from another node, can add such a hook.
    mutating func applyRecordChange(key: [UInt8], in store: inout Store) {
        guard isScanned || !lastScannedKey.isEmpty, case .hook(let id) = HookRecord(key),
            !id.starts(with: HookRecord.id(user: .admin, name: []))
        else { return }
        if store.hook(id)?.hook.isOfAdmin == true {
            ids.insert(id)
        } else {
            ids.remove(id)
        }
    }

    /// The id of the admin's hook with this name. If several have the name, each credential still
    /// gets the one that it has made.
    func id(named name: [UInt8], for user: Identifier, in store: inout Store) -> [UInt8] {
        let usual = HookRecord.id(user: .admin, name: name)
        let named = ids.filter { $0.dropFirst(Identifier.textCount + 1).elementsEqual(name) }
            .sorted { $0.lexicographicallyPrecedes($1) }
        let own = named.filter { $0 == HookRecord.id(user: user, name: name) }
        return (own + [usual] + named).first { store.hook($0) != nil } ?? usual
    }
}

extension Hook {
    /// Whether a credential with all rights of the admin has put it.
    var isOfAdmin: Bool {
        Caller.Rights(rawValue: creator.rights).contains(.admin) && creator.grants == nil
            && !isForPusher
    }
}
