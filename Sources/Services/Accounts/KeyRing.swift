import Storage
public import Synchronization
public import Identity
import Keyspace
import Machine

/// The node's API keys, shared by all shards. They are looked up by digest, so the keys themselves
/// are never stored.
///
/// A shard looks up an unknown key here and caches the result, as it does with tokens. Deleting a
/// key is a `RevocationEvent`: every shard drops the key from its cache before it serves the next
/// request.
public final class KeyRing: Sendable {
    /// The most keys of a node. Each takes about 400 bytes; `GrantRegistry` counts their topic
    /// lists.
    static let keysMax = 1_000_000
    static let keysOfUserMax = 100

    struct Found {
        let key: StoredKey
        /// The number of the key's topic lists; 0 if it has none.
        let topics: GrantsNumber
    }

    private struct Entry {
        var key: StoredKey
        var topics: GrantsNumber = 0
        /// When `lastUsedAtMs` was last stored.
        var savedAtMs: UInt64 = 0
    }

    private struct State {
        var keys: [Identifier: Entry] = [:]
        var idByDigest: [Digest: Identifier] = [:]
        var idsOfUser: [Identifier: [Identifier]] = [:]
        /// Counts the keys that are being stored, so that concurrent requests can't exceed a user's
        /// limit.
        var reserved: [Identifier: Int] = [:]
        /// Users who may not log in.
        var disabledUsers: Set<Identifier> = []
        var toSave: Set<Identifier> = []
    }

    private let state = Guarded(State())
    /// Whether `takeUnsaved` may return keys. A shard reads this each second, without the lock.
    public let hasUnsaved = Atomic(false)
    private let grants: GrantRegistry

    init(_ grants: GrantRegistry) { self.grants = grants }

    public var count: Int { state.withLock { $0.keys.count } }

    // MARK: Lookup

    /// The key with this digest. Also nil if the key has expired, its user is disabled, or there is
    /// no capacity for its topics.
    func find(_ digest: Digest, nowMs: UInt64) -> Found? {
        state.withLock { state in
            guard let id = state.idByDigest[digest], let entry = state.keys[id],
                entry.key.isInForce(atMs: nowMs), !state.disabledUsers.contains(entry.key.user)
            else { return nil }
            guard entry.key.read != nil || entry.key.write != nil else {
                return Found(key: entry.key, topics: 0)
            }
            if entry.topics != 0 { return Found(key: entry.key, topics: entry.topics) }
            var list = Grants()
            for topic in entry.key.read?.topics ?? [] { list.add(topic, for: .read) }
            for topic in entry.key.write?.topics ?? [] { list.add(topic, for: .write) }
            guard let topics = grants.retainedNumber(of: list, nowS: nowMs / 1000) else {
                return nil
            }
            state.keys[id]?.topics = topics
            return Found(key: entry.key, topics: topics)
        }
    }

    public func key(_ id: Identifier) -> StoredKey? { state.withLock { $0.keys[id]?.key } }

    /// Whether a key exists and has not expired, and its user is not disabled.
    public func isInForce(_ id: Identifier, atMs nowMs: UInt64) -> Bool {
        state.withLock { state in
            guard let key = state.keys[id]?.key else { return false }
            return key.isInForce(atMs: nowMs) && !state.disabledUsers.contains(key.user)
        }
    }

    var identifiers: Set<Identifier> { Set(state.withLock { Array($0.keys.keys) }) }

    /// A user's keys, the oldest first.
    public func keys(of user: Identifier) -> [StoredKey] {
        state.withLock { state in
            (state.idsOfUser[user] ?? []).compactMap { state.keys[$0]?.key }
        }
    }

    // MARK: Making and deleting

    /// Reserves capacity for a key that is about to be stored. Call `releaseKeySlot` afterwards.
    public func reserveKeySlot(for user: Identifier) -> Bool {
        state.withLock { state in
            let reserved = state.reserved[user] ?? 0
            guard (state.idsOfUser[user]?.count ?? 0) + reserved < Self.keysOfUserMax,
                state.keys.count < Self.keysMax
            else { return false }
            state.reserved[user] = reserved + 1
            return true
        }
    }

    public func releaseKeySlot(for user: Identifier) {
        state.withLock { state in
            let left = (state.reserved[user] ?? 1) - 1
            state.reserved[user] = left > 0 ? left : nil
        }
    }

    /// Adds a stored key: one that was just created, loaded at start, or received from another
    /// node.
    public func add(_ key: StoredKey) {
        state.withLock { state in
            guard state.keys[key.id] == nil else { return }
            state.keys[key.id] = Entry(key: key, savedAtMs: key.lastUsedAtMs)
            state.idByDigest[key.digest] = key.id
            let index =
                state.idsOfUser[key.user]?.lastIndex {
                    (state.keys[$0]?.key.createdAtMs ?? 0) <= key.createdAtMs
                } ?? -1
            state.idsOfUser[key.user, default: []].insert(key.id, at: index + 1)
        }
    }

    /// Shards that have cached the key still accept it, so the caller must notify them.
    public func remove(_ id: Identifier) {
        state.withLock { state in
            guard let entry = state.keys[id] else { return }
            let user = entry.key.user
            state.keys[id] = nil
            state.toSave.remove(id)
            state.idByDigest[entry.key.digest] = nil
            state.idsOfUser[user]?.removeAll { $0 == id }
            if state.idsOfUser[user]?.isEmpty == true { state.idsOfUser[user] = nil }
            if entry.topics != 0 { grants.release(entry.topics) }
        }
    }

    /// Enables or disables all keys of a user.
    func setKeys(of user: Identifier, enabled isActive: Bool) {
        state.withLock { state in
            if isActive {
                state.disabledUsers.remove(user)
            } else {
                state.disabledUsers.insert(user)
            }
        }
    }

    // MARK: When a key was last used

    /// Shards report the use of a key once a minute. The time is in memory at once, and is written
    /// to disk once an hour.
    static let recordedEveryMs: UInt64 = 60_000
    private static let savedEveryMs: UInt64 = 3_600_000

    func recordUse(of id: Identifier, atMs nowMs: UInt64) {
        state.withLock { state in
            guard var entry = state.keys[id], entry.key.lastUsedAtMs < nowMs else { return }
            entry.key.lastUsedAtMs = nowMs
            if entry.savedAtMs + Self.savedEveryMs <= nowMs {
                entry.savedAtMs = nowMs
                state.toSave.insert(id)
                hasUnsaved.store(true, ordering: .relaxed)
            }
            state.keys[id] = entry
        }
    }

    /// Keys whose time of last use is not stored yet.
    public func takeUnsaved(limit: Int) -> [StoredKey] {
        state.withLock { state in
            let ids = state.toSave.prefix(limit)
            state.toSave.subtract(ids)
            hasUnsaved.store(!state.toSave.isEmpty, ordering: .relaxed)
            return ids.compactMap { state.keys[$0]?.key }
        }
    }
}
