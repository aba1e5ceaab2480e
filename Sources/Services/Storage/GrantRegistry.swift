public import Keyspace
import Machine

/// Numbers the topic lists of the credentials in use, once for all shards. Equal lists share a
/// number, so a token that is renewed every hour adds nothing.
///
/// A list is kept until its last token has expired. Numbers are not reused until they run out, so a
/// stale number does not refer to another list.
public final class GrantRegistry: Sendable {
    /// Beyond this limit, tokens with new lists are refused until other tokens have expired.
    @inlinable public static var bytesMax: Int { 256 << 20 }
    /// The memory that a list uses in addition to its topics.
    private static let overheadBytes = 160

    private struct StoredList {
        let grants: Grants
        var endsAtS: UInt64
        /// How many API keys have this list. Their lifetime is not known in advance.
        var keyCount = 0
    }

    private struct State {
        var numbers: [Grants: GrantsNumber] = [:]
        var lists: [GrantsNumber: StoredList] = [:]
        var last: GrantsNumber = 0
        var bytes = 0
        /// The number of lists that triggers the next sweep for expired ones.
        var sweepAtCount = 1024
    }

    private let state = Guarded(State())

    public init() {}

    public var bytes: Int { state.withLock { $0.bytes } }

    /// The number of a credential's list; nil: there are too many.
    public func findOrAddNumber(of grants: Grants, endsAtS: UInt64, nowS: UInt64) -> GrantsNumber? {
        findOrAddNumber(of: grants, endsAtS: endsAtS, keys: 0, nowS: nowS)
    }

    private func findOrAddNumber(of grants: Grants, endsAtS: UInt64, keys: Int, nowS: UInt64)
        -> GrantsNumber?
    {
        state.withLock { state in
            if let number = state.numbers[grants] {
                state.lists[number]?.keyCount += keys
                if state.lists[number].map({ $0.endsAtS < endsAtS }) == true {
                    state.lists[number]?.endsAtS = endsAtS
                }
                return number
            }
            let bytes = grants.bytes.count + Self.overheadBytes
            if state.lists.count >= state.sweepAtCount || state.bytes + bytes > Self.bytesMax {
                Self.removeExpiredLists(&state, nowS: nowS)
            }
            guard state.bytes + bytes <= Self.bytesMax else { return nil }
            repeat { state.last &+= 1 } while state.last == 0 || state.lists[state.last] != nil
            state.numbers[grants] = state.last
            state.lists[state.last] = StoredList(grants: grants, endsAtS: endsAtS, keyCount: keys)
            state.bytes += bytes
            return state.last
        }
    }

    /// The number of an API key's list, which is kept until `release`.
    public func retainedNumber(of grants: Grants, nowS: UInt64) -> GrantsNumber? {
        findOrAddNumber(of: grants, endsAtS: 0, keys: 1, nowS: nowS)
    }

    public func release(_ number: GrantsNumber, notBeforeS: UInt64 = 0) {
        state.withLock { state in
            guard var kept = state.lists[number] else { return }
            kept.keyCount -= 1
            kept.endsAtS = max(kept.endsAtS, notBeforeS)
            state.lists[number] = kept
        }
    }

    private static func removeExpiredLists(_ state: inout State, nowS: UInt64) {
        for (number, kept) in state.lists where kept.endsAtS < nowS && kept.keyCount == 0 {
            state.lists[number] = nil
            state.numbers[kept.grants] = nil
            state.bytes -= kept.grants.bytes.count + overheadBytes
        }
        state.sweepAtCount = max(1024, 2 * state.lists.count)
    }

    public func topicList(numbered number: GrantsNumber) -> [UInt8]? {
        state.withLock { $0.lists[number]?.grants.bytes }
    }
}

/// One shard's cache of recently used topic lists, so that a check takes no lock.
///
/// It is safe because it owns the copies, and lends them only as pointers.
@safe struct GrantCopies: ~Copyable {
    private static let slotsMax = 1024

    /// It is safe because its bytes can be reached only through a pointer, and each use of that is
    /// marked.
    @safe private struct Slot {
        var number: GrantsNumber = 0
        var bytes = unsafe UnsafeMutableRawBufferPointer(start: nil, count: 0)
    }

    private let registry: GrantRegistry
    private let slots: UnsafeMutablePointer<Slot>

    init(_ registry: GrantRegistry) {
        self.registry = registry
        unsafe slots = .allocate(capacity: Self.slotsMax)
        unsafe slots.initialize(repeating: Slot(), count: Self.slotsMax)
    }

    deinit {
        for index in 0..<Self.slotsMax { unsafe slots[index].bytes.deallocate() }
        unsafe slots.deallocate()
    }

    /// The packed topics of a list, valid until the next call. Empty if all tokens with this list
    /// have expired.
    @inline(__always)
    mutating func topics(of number: GrantsNumber) -> UnsafeRawBufferPointer {
        let slot = unsafe slots + Int(number) & (Self.slotsMax - 1)
        if unsafe slot.pointee.number == number {
            return unsafe UnsafeRawBufferPointer(slot.pointee.bytes)
        }
        return unsafe copyTopicList(number, into: slot)
    }

    @inline(never)
    private mutating func copyTopicList(
        _ number: GrantsNumber, into slot: UnsafeMutablePointer<Slot>
    ) -> UnsafeRawBufferPointer {
        let bytes = registry.topicList(numbered: number) ?? []
        unsafe slot.pointee.bytes.deallocate()
        let buffer = UnsafeMutableRawBufferPointer.allocate(byteCount: bytes.count, alignment: 8)
        unsafe buffer.copyBytes(from: bytes)
        unsafe slot.pointee = Slot(number: number, bytes: buffer)
        return UnsafeRawBufferPointer(buffer)
    }
}
