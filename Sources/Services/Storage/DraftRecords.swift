package import Keyspace
import Safety

/// The keyspace in which a shard tries out strong writes. It is empty between two rounds.
///
/// It is safe because it owns the keyspace's memory, and frees it only with itself.
@safe package final class DraftRecords {
    /// While a request runs, the store's own keyspace is here, and the draft reads logs' pages from it.
    fileprivate let storage = UnsafeMutablePointer<Keyspace>.allocate(capacity: 1)
    package fileprivate(set) var keyspace: Keyspace {
        unsafeAddress { unsafe UnsafePointer(storage) }
        unsafeMutableAddress { unsafe storage }
    }
    /// The keys that were copied into the draft.
    package var names: Set<RecordName> = []

    package init(_ keyspace: consuming Keyspace) { unsafe storage.initialize(to: keyspace) }

    deinit { unsafe storage.deinitialize(count: 1).deallocate() }

    package func advanceClock(to stamp: Stamp) { keyspace.advanceClock(to: stamp) }

    /// The next writes get stamps of this origin.
    package func setOrigin(_ origin: UInt8) {
        keyspace.enableClusterMode(origin: origin, after: keyspace.clock.last)
    }
}

extension Store {
    /// False: the draft is full.
    package mutating func copy(_ name: RecordName, into draft: DraftRecords) -> Bool {
        let isCopied = unsafe name.key.withUnsafeBytes { bytes in
            let key = unsafe Key(name.table, bytes, hasher: keyspace.hasher)
            return unsafe draft.keyspace.copyIntoDraft(key, from: &keyspace, at: wallMs)
        }
        if isCopied { draft.names.insert(name) }
        return isCopied
    }

    /// Until `leave`, the store reads and writes the draft. Its own records stay as they are.
    package mutating func enter(_ draft: DraftRecords) {
        invariant(!isDrafting, "a draft began inside another")
        swap(&keyspace, &draft.keyspace)
        isDrafting = true
        unsafe keyspace.setDraftSource(draft.storage)
    }

    package mutating func leave(_ draft: DraftRecords) {
        invariant(isDrafting, "a draft ended that had not begun")
        unsafe keyspace.setDraftSource(nil)
        isDrafting = false
        swap(&keyspace, &draft.keyspace)
    }

    /// Removes all records from the draft, at the end of a round.
    package mutating func empty(_ draft: DraftRecords) {
        for name in draft.names {
            unsafe name.key.withUnsafeBytes { bytes in
                let key = unsafe Key(name.table, bytes, hasher: keyspace.hasher)
                unsafe draft.keyspace.removeFromDraft(key, source: &keyspace)
            }
        }
        draft.keyspace.releaseDraftMemory()
        draft.names.removeAll()
        // No eventual write may get the stamp of a drafted one.
        keyspace.advanceClock(to: draft.keyspace.clock.last)
    }
}
