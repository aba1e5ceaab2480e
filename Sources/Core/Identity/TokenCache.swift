internal import Glibc
import Safety

/// The identity and rights of a verified credential, in the compact form that a request needs.
public struct Principal: Equatable, Sendable, BitwiseCopyable {
    /// The user's `sub`.
    public var user: Identifier
    /// The token's login (`sid`), or an API key's own identifier. See also
    /// `ApplicationClaims.session`.
    public var login: Identifier
    /// The token's `jti`, or an API key's own identifier.
    public var credential: Identifier
    /// `UInt64.max` for an API key that never expires.
    public var expiresAtS: UInt64
    /// The keyspace's number for the user, so that an owner check compares two integers.
    public var owner: UInt32
    public var scopes: Scopes
    /// Whether the credential's topics grant access to tables, or only restrict the user's rights.
    public var opensTopics: Bool
    /// The keyspace's number for the credential's list of topics; 0: it has none.
    public var topics: UInt32
    /// The number of the node's last revocation when the credential was last presented.
    public var checkedAt = 0

    public init(
        user: Identifier, login: Identifier, credential: Identifier, expiresAtS: UInt64,
        owner: UInt32, scopes: Scopes, topics: UInt32 = 0, opensTopics: Bool = false
    ) {
        self.user = user
        self.login = login
        self.credential = credential
        self.expiresAtS = expiresAtS
        self.owner = owner
        self.scopes = scopes
        self.topics = topics
        self.opensTopics = opensTopics
    }

    public init(_ claims: Claims, owner: UInt32, scopes: Scopes) {
        self.init(
            user: claims.subject, login: claims.login, credential: claims.token,
            expiresAtS: claims.expiresAtS, owner: owner, scopes: scopes)
    }
}

/// One shard's cache of verified credentials, so that a request costs a hash and a comparison
/// instead of an HMAC.
///
/// Memory is fixed: sets of four slots, and each slot holds a whole credential. A hit compares
/// every byte, so a hash collision grants no access. The seeded hash only chooses the set. Only
/// verified credentials are cached, so an attacker's guesses evict nothing. A full set evicts by
/// the CLOCK algorithm.
///
/// It is safe because it owns its memory, masks each set number, and refuses a credential that does
/// not fit a slot.
@safe public struct TokenCache: ~Copyable {
    /// Anything shorter can't be a token or a key of ours; the hash reads the last 16 bytes.
    public static let tokenBytesMin = 32
    /// The longest token we issue is under 400 bytes.
    public static let ownTokenBytesMax = 432

    private static let lengthOffset = 80
    private static let tokenOffset = 88
    private static let ways = 4

    /// The revocation count at the start of a verification. A later revocation makes the baseline
    /// stale, so that a result in flight can't put a revoked token back into the cache.
    public struct Baseline: Sendable, BitwiseCopyable {
        fileprivate let revocations: UInt64
    }

    /// A longer token is verified each time.
    public let tokenBytesMax: Int
    private let slotBytes: Int
    private let slots: UnsafeMutableRawPointer
    /// Per slot the hash with its lowest bit set, or zero for a free slot.
    private var tags: PagedArray<UInt64>
    /// Per set: bits 0-3 mark the recently used slots, and bits 4-5 are the CLOCK hand.
    private var clocks: PagedArray<UInt8>
    private let setMask: Int
    private let seed: SipKey
    private var revocations: UInt64 = 0

    public private(set) var count = 0

    /// Space for at least `capacity` credentials, rounded up to a power of two. Each takes 97 bytes
    /// plus `tokenBytesMax`, and the memory becomes resident on first use. `seed` is random.
    public init(capacity: Int, tokenBytesMax: Int = ownTokenBytesMax, seed: SipKey) {
        self.tokenBytesMax = tokenBytesMax
        slotBytes = (tokenBytesMax + Self.tokenOffset + 7) / 8 * 8
        invariant(
            MemoryLayout<Principal>.size <= Self.lengthOffset, "a principal outgrew its slot")
        var sets = 1
        while sets * Self.ways < capacity { sets *= 2 }
        let count = sets * Self.ways
        setMask = sets - 1
        self.seed = seed
        guard let memory = unsafe calloc(count, slotBytes) else {
            invariantBroken("out of memory for the token cache")
        }
        unsafe slots = memory
        tags = .zeroes(count)
        clocks = .zeroes(sets)
    }

    deinit {
        for slot in 0..<(setMask + 1) * Self.ways where tags[slot] != 0 {
            unsafe wipe(slots + slot * slotBytes, count: slotBytes)
        }
        unsafe free(slots)
    }

    public var baseline: Baseline { Baseline(revocations: revocations) }

    /// The principal of a credential that verified before and is in force at `nowS`.
    public mutating func principal(for credential: RawSpan, nowS: UInt64) -> Principal? {
        guard let (set, tag) = locate(credential) else { return nil }
        for way in 0..<Self.ways where tags[set * Self.ways + way] == tag {
            let slot = set * Self.ways + way
            guard isStored(credential, inSlot: slot) else { continue }
            let principal = principal(at: slot)
            guard nowS < principal.expiresAtS else {
                evict(slot: slot)
                return nil
            }
            clocks[set] |= 1 << UInt8(way)
            return principal
        }
        return nil
    }

    /// Caches a verified credential, unless there was a revocation since `baseline` was taken.
    public mutating func remember(
        _ credential: RawSpan, as principal: Principal, asOf baseline: Baseline, nowS: UInt64
    ) {
        guard baseline.revocations == revocations, nowS < principal.expiresAtS,
            let (set, tag) = locate(credential)
        else { return }
        let slot = set * Self.ways + chooseWay(in: set, for: credential, tag: tag, nowS: nowS)
        if tags[slot] != 0 { evict(slot: slot) }
        let base = unsafe slots + slot * slotBytes
        unsafe base.storeBytes(of: principal, as: Principal.self)
        unsafe base.storeBytes(
            of: UInt32(credential.byteCount), toByteOffset: Self.lengthOffset, as: UInt32.self)
        unsafe credential.withUnsafeBytes { bytes in
            unsafe (base + Self.tokenOffset).copyMemory(
                from: bytes.baseAddress!, byteCount: bytes.count)
        }
        tags[slot] = tag
        count += 1
    }

    /// Forgets the credentials that were revoked.
    public mutating func revoke(where matches: (Principal) -> Bool) {
        revocations += 1
        for slot in 0..<(setMask + 1) * Self.ways
        where tags[slot] != 0 && matches(principal(at: slot)) {
            evict(slot: slot)
        }
    }

    @inline(always)
    private func principal(at slot: Int) -> Principal {
        unsafe (slots + slot * slotBytes).load(as: Principal.self)
    }

    private mutating func evict(slot: Int) {
        unsafe wipe(slots + slot * slotBytes, count: slotBytes)
        tags[slot] = 0
        clocks[slot / Self.ways] &= ~(1 << UInt8(slot % Self.ways))
        count -= 1
    }

    /// Hashing the last 16 bytes is enough, because a credential ends in bits that its holder can't
    /// choose (a signature, or the key itself).
    @inline(__always)
    private func locate(_ credential: RawSpan) -> (set: Int, tag: UInt64)? {
        let length = credential.byteCount
        guard length >= Self.tokenBytesMin, length <= tokenBytesMax else { return nil }
        let first = credential.integer(at: length - 16, as: UInt64.self)
        let second = credential.integer(at: length - 8, as: UInt64.self)
        let once = (first ^ seed.low).multipliedFullWidth(by: second ^ seed.high)
        let twice = (once.high ^ once.low ^ UInt64(length)).multipliedFullWidth(
            by: seed.low ^ seed.high | 1)
        let hash = twice.high ^ twice.low
        return (Int(truncatingIfNeeded: hash >> 32) & setMask, hash | 1)
    }

    /// Whether the slot holds exactly these bytes. It always reads all of them, so timing reveals
    /// nothing about a cached token.
    @inline(__always)
    private func isStored(_ credential: RawSpan, inSlot slot: Int) -> Bool {
        let base = unsafe slots + slot * slotBytes
        let length = credential.byteCount
        guard
            unsafe base.load(fromByteOffset: Self.lengthOffset, as: UInt32.self) == UInt32(length)
        else { return false }
        let stored = unsafe base + Self.tokenOffset
        return unsafe credential.withUnsafeBytes { bytes in
            let given = bytes.baseAddress!
            @inline(__always) func differing(at offset: Int) -> SIMD4<UInt64> {
                unsafe given.loadUnaligned(fromByteOffset: offset, as: SIMD4<UInt64>.self)
                    ^ stored.loadUnaligned(fromByteOffset: offset, as: SIMD4<UInt64>.self)
            }
            // The last load overlaps the one before, so that no byte needs a loop of its own.
            let last = length &- 32
            var difference = differing(at: last)
            var offset = 0
            while offset < last {
                difference |= differing(at: offset)
                offset &+= 32
            }
            return difference[0] | difference[1] | difference[2] | difference[3] == 0
        }
    }

    /// Chooses the way of `set` to write: one with the same credential, a free one, an expired one,
    /// or the one that CLOCK evicts.
    private mutating func chooseWay(
        in set: Int, for credential: RawSpan, tag: UInt64, nowS: UInt64
    ) -> Int {
        for way in 0..<Self.ways {
            let slot = set * Self.ways + way
            if tags[slot] == tag && isStored(credential, inSlot: slot) { return way }
        }
        for way in 0..<Self.ways {
            let slot = set * Self.ways + way
            if tags[slot] == 0 || principal(at: slot).expiresAtS <= nowS { return way }
        }
        let clock = clocks[set]
        var hand = Int(clock >> 4)
        var referenced = clock & 15
        while referenced >> UInt8(hand) & 1 == 1 {
            referenced &= ~(1 << UInt8(hand))
            hand = (hand + 1) % Self.ways
        }
        clocks[set] = UInt8((hand + 1) % Self.ways) << 4 | referenced
        return hand
    }
}
