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

    private struct Kept {
        let grants: Grants
        var endsAtS: UInt64
        /// How many API keys have this list. Their lifetime is not known in advance.
        var keyCount = 0
    }

    private struct Known {
        var numbers: [Grants: GrantsNumber] = [:]
        var lists: [GrantsNumber: Kept] = [:]
        var last: GrantsNumber = 0
        var bytes = 0
        /// The number of lists that triggers the next sweep for expired ones.
        var sweepAtCount = 1024
    }

    private let known = Guarded(Known())

    public init() {}

    public var bytes: Int { known.withLock { $0.bytes } }

    /// The number of a credential's list; nil: there are too many.
    public func number(of grants: Grants, endsAtS: UInt64, nowS: UInt64) -> GrantsNumber? {
        number(of: grants, endsAtS: endsAtS, keys: 0, nowS: nowS)
    }

    private func number(of grants: Grants, endsAtS: UInt64, keys: Int, nowS: UInt64)
        -> GrantsNumber?
    {
        known.withLock { known in
            if let number = known.numbers[grants] {
                known.lists[number]?.keyCount += keys
                if known.lists[number].map({ $0.endsAtS < endsAtS }) == true {
                    known.lists[number]?.endsAtS = endsAtS
                }
                return number
            }
            let bytes = grants.bytes.count + Self.overheadBytes
            if known.lists.count >= known.sweepAtCount || known.bytes + bytes > Self.bytesMax {
                Self.sweep(&known, nowS: nowS)
            }
            guard known.bytes + bytes <= Self.bytesMax else { return nil }
            repeat { known.last &+= 1 } while known.last == 0 || known.lists[known.last] != nil
            known.numbers[grants] = known.last
            known.lists[known.last] = Kept(grants: grants, endsAtS: endsAtS, keyCount: keys)
            known.bytes += bytes
            return known.last
        }
    }

    /// The number of an API key's list, which is kept until `release`.
    public func number(keeping grants: Grants, nowS: UInt64) -> GrantsNumber? {
        number(of: grants, endsAtS: 0, keys: 1, nowS: nowS)
    }

    public func release(_ number: GrantsNumber, notBeforeS: UInt64 = 0) {
        known.withLock { known in
            guard var kept = known.lists[number] else { return }
            kept.keyCount -= 1
            kept.endsAtS = max(kept.endsAtS, notBeforeS)
            known.lists[number] = kept
        }
    }

    private static func sweep(_ known: inout Known, nowS: UInt64) {
        for (number, kept) in known.lists where kept.endsAtS < nowS && kept.keyCount == 0 {
            known.lists[number] = nil
            known.numbers[kept.grants] = nil
            known.bytes -= kept.grants.bytes.count + overheadBytes
        }
        known.sweepAtCount = max(1024, 2 * known.lists.count)
    }

    public func list(_ number: GrantsNumber) -> [UInt8]? {
        known.withLock { $0.lists[number]?.grants.bytes }
    }
}

/// One shard's cache of recently used topic lists, so that a check takes no lock.
///
/// It is safe because it owns the copies, and lends them only as pointers.
@safe struct GrantCopies: ~Copyable {
    private static let placesMax = 1024

    /// It is safe because its bytes can be reached only through a pointer, and each use of that is
    /// marked.
    @safe private struct Place {
        var number: GrantsNumber = 0
        var bytes = unsafe UnsafeMutableRawBufferPointer(start: nil, count: 0)
    }

    private let registry: GrantRegistry
    private let places: UnsafeMutablePointer<Place>

    init(_ registry: GrantRegistry) {
        self.registry = registry
        unsafe places = .allocate(capacity: Self.placesMax)
        unsafe places.initialize(repeating: Place(), count: Self.placesMax)
    }

    deinit {
        for place in 0..<Self.placesMax { unsafe places[place].bytes.deallocate() }
        unsafe places.deallocate()
    }

    /// The packed topics of a list, valid until the next call. Empty if all tokens with this list
    /// have expired.
    @inline(__always)
    mutating func topics(_ number: GrantsNumber) -> UnsafeRawBufferPointer {
        let place = unsafe places + Int(number) & (Self.placesMax - 1)
        if unsafe place.pointee.number == number {
            return unsafe UnsafeRawBufferPointer(place.pointee.bytes)
        }
        return unsafe fetch(number, into: place)
    }

    @inline(never)
    private mutating func fetch(
        _ number: GrantsNumber, into place: UnsafeMutablePointer<Place>
    ) -> UnsafeRawBufferPointer {
        let bytes = registry.list(number) ?? []
        unsafe place.pointee.bytes.deallocate()
        let room = UnsafeMutableRawBufferPointer.allocate(byteCount: bytes.count, alignment: 8)
        unsafe room.copyBytes(from: bytes)
        unsafe place.pointee = Place(number: number, bytes: room)
        return UnsafeRawBufferPointer(room)
    }
}
