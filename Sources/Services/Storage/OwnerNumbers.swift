public import Identity
import Keyspace
import Machine
import Safety
import Synchronization

/// The users and their numbers, the same on every shard. Records in memory store the number of
/// their owner.
///
/// A user has a display name and an identifier that never changes, the `sub` of their tokens. A
/// user gets a number when first seen, and keeps it for the life of the process. Records refer to
/// the number, so no user is ever removed. Everything that leaves the process, above all the journal,
/// contains the identifier instead. Entries never move in memory, and are counted only when they
/// are complete. So any shard reads them without a lock. Only the search for a number takes the
/// lock, which happens when a token is seen for the first time.
///
/// This struct is a handle: every shard has a copy, and all copies refer to the same registry.
/// `admin` is `Principal.system`, who may overwrite every record. The anonymous user has the empty
/// name.
public struct OwnerNumbers: @unchecked Sendable, BitwiseCopyable {
    /// The most users that records can distinguish.
    public static let namesMax = Principal.principalsMax - Int(Principal.firstNamed)
    /// The longest name: that of an application's user. Its length is stored in one byte.
    public static let nameBytesMax = ApplicationClaims.nameBytesMax

    /// What a user takes here and in the counters of quotas, with a name of up to 60 bytes.
    @inlinable public static var bytesOfUser: Int { 128 }

    private static let chunkNames = 4096
    private static let arenaBytes = 64 * 1024
    private static let slotsAtFirst = 1024

    /// It is safe because it only stores the pointers, and each use of them is marked.
    @safe private struct State: ~Copyable {
        /// Chunks of pointers to users. A user is stored as the identifier, the length of the name
        /// in one byte, and the name.
        let chunks: ImmortalArray<UnsafeMutablePointer<UnsafeRawPointer>?>
        let namesMax: Int
        /// How many users are complete. Written after a user was stored, and read before any user
        /// is.
        let published = Atomic<Int>(0)
        let locked: Guarded<LockedState>
    }

    /// Used only under the lock.
    ///
    /// It is safe because it only stores the pointer, and each use of that is marked.
    @safe private struct LockedState: ~Copyable, @unchecked Sendable {
        var arena: UnsafeMutableRawPointer?
        var arenaLeft = 0
        /// A hash table with open addressing, at most three quarters full. A slot is zero, or the
        /// upper half of an identifier's hash and the user's index plus one. So the table can grow
        /// without reading the users again.
        var slots = [UInt64](repeating: 0, count: slotsAtFirst)
        var slotMask: Int { slots.count - 1 }
    }

    private let state: Immortal<State>

    public static func make(namesMax: Int = OwnerNumbers.namesMax) -> OwnerNumbers {
        let namesMax = min(namesMax, Self.namesMax)
        let chunkCount = (namesMax + chunkNames - 1) / chunkNames
        let chunks = unsafe ImmortalArray<UnsafeMutablePointer<UnsafeRawPointer>?>(
            count: chunkCount
        ) { _ in nil }
        let state = unsafe State(chunks: chunks, namesMax: namesMax, locked: Guarded(LockedState()))
        return OwnerNumbers(state: Immortal(state))
    }

    private init(state: Immortal<State>) { self.state = state }

    /// How many users there are.
    public var count: Int { state.value.published.load(ordering: .relaxed) }

    /// The name of a record's owner. The bytes stay valid to the end of the process.
    @_lifetime(immortal)
    public func name(of number: UInt32) -> RawSpan {
        let index = Int(number) - Int(Principal.firstNamed)
        guard index >= 0, !Principal(rawValue: number).isHidden else {
            return Self.builtInName(of: Principal(rawValue: number))
        }
        let published = state.value.published.load(ordering: .acquiring)
        invariant(index < published, "owner \(number) of \(published)")
        let chunk = unsafe state.value.chunks[index / Self.chunkNames]!
        return unsafe RawSpan(unsafeBuffer: Self.nameBytes(at: chunk[index % Self.chunkNames]))
    }

    /// The identifier of a record's owner.
    public func identifier(of number: UInt32) -> Identifier {
        if Principal(rawValue: number).isHidden {
            return Identifier(high: 0, low: Self.hiddenSum - UInt64(number))
        }
        let index = Int(number) - Int(Principal.firstNamed)
        guard index >= 0 else {
            return number == Principal.system.rawValue ? .admin : Self.nobody
        }
        let published = state.value.published.load(ordering: .acquiring)
        invariant(index < published, "owner \(number) of \(published)")
        return unsafe Self.identifier(
            at: state.value.chunks[index / Self.chunkNames]![
                index % Self.chunkNames])
    }

    /// Stands for `Principal.anonymous` where a record leaves the process.
    public static let nobody = Identifier(high: 0, low: 0)
    /// A hidden owner's number plus its identifier. `hiddenAdmin` has the identifier 3, and the
    /// others follow.
    private static var hiddenSum: UInt64 { UInt64(Principal.hiddenAdmin.rawValue) + 3 }

    /// The number of a user, who gets one now if they have none. nil: the name is too long, or
    /// there are too many users.
    ///
    /// An empty name means that the name is not known yet: records are loaded from the journal before
    /// the accounts that name their owners. The first caller who knows the name fills it in. This
    /// must happen before names are read.
    public func number(adding id: Identifier, name: RawSpan) -> UInt32? {
        number(of: id, name: name, adds: true)
    }

    /// Whether this node has seen the user.
    public func contains(_ id: Identifier) -> Bool {
        number(of: id, name: RawSpan(), adds: false)
            != nil
    }

    /// The name of a user for the log, or the identifier of one whom this node has not seen.
    public func displayName(of id: Identifier) -> String {
        guard let number = number(of: id, name: RawSpan(), adds: false) else {
            return id.text
        }
        return String(decoding: name(of: number))
    }

    private func number(of id: Identifier, name: RawSpan, adds: Bool) -> UInt32? {
        guard name.count <= Self.nameBytesMax else { return nil }
        if id == .admin { return Principal.system.rawValue }
        if id == Self.nobody { return Principal.anonymous.rawValue }
        if id.high == 0, (3...5).contains(id.low) { return UInt32(Self.hiddenSum - id.low) }
        var hasher = Hasher()
        hasher.combine(id)
        let tag = UInt64(UInt(bitPattern: hasher.finalize())) >> 32
        let index: Int? = state.value.locked.withLock { locked in
            var slot = Int(tag) & locked.slotMask
            while locked.slots[slot] != 0 {
                let found = locked.slots[slot]
                let index = Int(found & 0xffff_ffff) - 1
                let chunk = unsafe state.value.chunks[index / Self.chunkNames]!
                let entry = unsafe chunk + index % Self.chunkNames
                if found >> 32 == tag, unsafe Self.identifier(at: entry.pointee) == id {
                    if name.count > 0, unsafe Self.nameBytes(at: entry.pointee).isEmpty {
                        unsafe entry.pointee = Self.storeUser(id, name: name, in: &locked)
                    }
                    return index
                }
                slot = (slot + 1) & locked.slotMask
            }
            let index = state.value.published.load(ordering: .relaxed)
            guard adds, index < state.value.namesMax else { return nil }
            let chunkNumber = index / Self.chunkNames
            if unsafe state.value.chunks[chunkNumber] == nil {
                unsafe state.value.chunks[chunkNumber] = .allocate(capacity: Self.chunkNames)
            }
            unsafe (state.value.chunks[chunkNumber]! + index % Self.chunkNames)
                .initialize(to: Self.storeUser(id, name: name, in: &locked))
            locked.slots[slot] = tag << 32 | UInt64(index + 1)
            state.value.published.store(index + 1, ordering: .releasing)
            if (index + 1) * 4 > (locked.slotMask + 1) * 3 { Self.growSlots(&locked) }
            return index
        }
        return index.map { UInt32($0) + Principal.firstNamed }
    }

    // MARK: Under the lock

    private static func storeUser(
        _ id: Identifier, name: RawSpan, in locked: inout LockedState
    ) -> UnsafeRawPointer {
        let bytes = nameOffset + name.count
        if locked.arenaLeft < bytes {
            unsafe locked.arena = .allocate(byteCount: arenaBytes, alignment: 8)
            locked.arenaLeft = arenaBytes
        }
        let start = unsafe locked.arena!
        unsafe start.storeBytes(of: id, as: Identifier.self)
        unsafe start.storeBytes(of: UInt8(name.count), toByteOffset: lengthOffset, as: UInt8.self)
        if let from = unsafe name.unsafeBuffer.baseAddress {
            unsafe (start + nameOffset).copyMemory(from: from, byteCount: name.count)
        }
        unsafe locked.arena = start + bytes
        locked.arenaLeft -= bytes
        return UnsafeRawPointer(start)
    }

    private static func growSlots(_ locked: inout LockedState) {
        let slotCount = (locked.slotMask + 1) * 2
        var slots = [UInt64](repeating: 0, count: slotCount)
        for entry in locked.slots where entry != 0 {
            var slot = Int(entry >> 32) & (slotCount - 1)
            while slots[slot] != 0 { slot = (slot + 1) & (slotCount - 1) }
            slots[slot] = entry
        }
        locked.slots = slots
    }

    // MARK: Names

    private static var lengthOffset: Int { MemoryLayout<Identifier>.size }
    private static var nameOffset: Int { lengthOffset + 1 }

    private static func identifier(at entry: UnsafeRawPointer) -> Identifier {
        unsafe entry.loadUnaligned(as: Identifier.self)
    }

    private static func nameBytes(at entry: UnsafeRawPointer) -> UnsafeRawBufferPointer {
        let count = unsafe Int(entry.load(fromByteOffset: lengthOffset, as: UInt8.self))
        return unsafe UnsafeRawBufferPointer(start: entry + nameOffset, count: count)
    }

    @_lifetime(immortal)
    private static func builtInName(of owner: RecordOwner) -> RawSpan {
        let name: StaticString
        switch owner {
        case .anonymous: return RawSpan()
        case .postgres: name = "node:postgres"
        case .pusher: name = "node:pusher"
        default: name = "admin"
        }
        return name.bytes
    }
}

extension OwnerNumbers {
    /// Lets the records of an account show its name.
    public func registerName(of account: Account) {
        var name: [UInt8] = []
        account.name.append(to: &name)
        _ = number(adding: account.id, name: name.bytes)
    }
}
