import Buffers
import Keyspace
import Pools

/// Decides which strong requests a shard drafts first, when one draft can't hold them all.
///
/// The tenants take turns, and a tenant's own requests keep their order. The appends of its batches
/// are the exception: they take turns of their own. Otherwise a backend's announcement to all users
/// would delay each of its other notifications by many rounds.
struct DraftOrder {
    private struct Share: Hashable {
        let tenant: Tenant
        let isOfBatches: Bool

        init(of request: StrongRequest) {
            tenant = request.tenant
            isOfBatches = request.isPartOfBatch
        }
    }

    /// So much of each share is drafted before more of another.
    private static var turnBytes: Int { 32 << 10 }
    /// The order of further turns does not matter, because they don't fit into one draft.
    private static var turnsMax: Int { 32 }

    /// Whose request has filled the last draft; nil: that draft held all of them.
    private var filler: Share?

    /// Call it after each draft, with the last request in it if others did not fit.
    mutating func recordDraft(filledBy request: StrongRequest?) {
        filler = request.map(Share.init(of:))
    }

    /// A short request may fill a whole draft, if it rewrites an inbox. So the tenant who has filled
    /// the last one has had its turn, or others would wait a round for each of its first requests.
    func reordered<Item>(_ items: [Item], by requestOf: (Item) -> StrongRequest) -> [Item] {
        guard let filler else { return items }
        var bytes = [filler: Self.turnBytes]
        var turns = [[Item]](repeating: [], count: Self.turnsMax)
        for item in items {
            let request = requestOf(item)
            let share = Share(of: request)
            let before = bytes[share] ?? 0
            turns[min(before / Self.turnBytes, Self.turnsMax - 1)].append(item)
            bytes[share] = before + max(Key.bytesMax, request.held?.count ?? 0)
        }
        return Array(turns.joined())
    }
}
