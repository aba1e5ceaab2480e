/// Decides who may read a record and who may change it.
///
/// This file is the only place that decides access, for every command of every protocol. A table
/// has a read rule and a write rule. A caller (`Caller`) has a principal, rights, and perhaps a list
/// of topics (`Grants`). Together they give an `OwnerSet`: the owners whose records the caller may
/// access. The set is computed on demand from the current rules. No session, stream or message
/// stores one.

/// The principal and rights with which a command runs. Created when a credential is checked, and
/// sent with each command to the key's shard. That shard refuses it if the credential has been
/// revoked since (`Store.isRevoked`).
public struct Caller: Hashable, Sendable, BitwiseCopyable {
    public struct Rights: OptionSet, Hashable, Sendable, BitwiseCopyable {
        public let rawValue: UInt32

        @inlinable public init(rawValue: UInt32) { self.rawValue = rawValue }

        // These are computed properties: every request checks some of them, and reading another
        // module's stored constant costs a call.
        @inlinable public static var admin: Rights { Rights(rawValue: 1) }
        /// The credential's topics give access to tables with the rule `granted`. Without this
        /// right, the topics only restrict what the principal may do.
        @inlinable public static var opensTopics: Rights { Rights(rawValue: 2) }
        /// May change ownerless records, and may read them even in tables with no explicit `read`
        /// rule. Redis clients that have not logged in write such records, often for sessions.
        @inlinable public static var ownerless: Rights { Rights(rawValue: 4) }
        /// May write without logging in. A Redis client on this machine has this right. With
        /// `admin`, it makes `Principal.hiddenAdmin` the owner of new records.
        @inlinable public static var writesAsNobody: Rights { Rights(rawValue: 8) }
        /// An API key without the scope `read`, or without `write`. It can still read public
        /// records.
        @inlinable public static var readsNothing: Rights { Rights(rawValue: 16) }
        @inlinable public static var writesNothing: Rights { Rights(rawValue: 32) }
        /// Marks an admin's credential that may not administer the node.
        @inlinable public static var plain: Rights { Rights(rawValue: 64) }
        /// Its writes leave the memory that is kept for the admin.
        @inlinable public static var sparesReserve: Rights { Rights(rawValue: 128) }
        /// The node has stored the bytes of a file, and writes its record for the caller.
        @inlinable public static var writesFiles: Rights { Rights(rawValue: 1 << 15) }
        /// See `isBackend`.
        @inlinable public static var backend: Rights { Rights(rawValue: 1 << 16) }
    }

    public let principal: Principal
    /// The number of the credential's topic list; 0 if it has none.
    public let grants: GrantsNumber
    public let rights: Rights
    /// Which of the user's credentials it has shown.
    public let login: LoginTag
    /// The number of the node's last revocation when the credential was checked. `Int.max`: no
    /// revocation ends this caller.
    public let checkedAt: Int

    @inlinable
    public init(
        _ principal: Principal, _ rights: Rights = [], grants: GrantsNumber = 0,
        login: LoginTag = .none, checkedAt: Int = .max
    ) {
        self.principal = principal
        self.rights =
            principal == .system && !rights.contains(.plain)
            ? rights.union([.admin, .ownerless]) : rights
        self.grants = grants
        self.login = login
        self.checkedAt = checkedAt
    }

    /// A client that has presented no credential.
    @inlinable public static var nobody: Caller { Caller(.anonymous) }
    public static let admin = Caller(.system)
    /// The node, when it writes an internal record that a user has caused.
    public static let forUser = Caller(.system, .sparesReserve)
    /// A Redis client on this machine that has not logged in.
    public static let defaultUser = Caller(.anonymous, [.ownerless, .writesAsNobody])

    /// `Principal.postgres` or `Principal.pusher` at work. No rule binds it, and a record that it
    /// puts becomes its own.
    public static func nodeComponent(_ part: Principal) -> Caller {
        Caller(part, [.admin, .ownerless, .backend, .sparesReserve])
    }

    @inlinable public var isSignedIn: Bool { principal != .anonymous }
    /// The owner of the records that a Redis client creates.
    @inlinable public var author: Principal {
        isAdmin && rights.contains(.writesAsNobody) ? .hiddenAdmin : principal
    }
    @inlinable public var isAdmin: Bool { rights.contains(.admin) }
    /// Whether the caller may change the node's tables, users and connections. An admin's
    /// credential with a topic list is limited to those topics.
    @inlinable public var mayAdminister: Bool { isAdmin && grants == 0 }

    /// Whether the caller is signed in but may not administer the node.
    @inlinable public var isOrdinaryUser: Bool { isSignedIn && !mayAdminister }

    /// The admin, or a Redis client on this machine without a login. No limit for users binds them.
    @inlinable public var isTrusted: Bool { mayAdminister || rights.contains(.writesAsNobody) }

    /// The caller is an application's backend, which writes for many people. It is no admin: its
    /// topic lists and the tables' rules decide what it may do.
    @inlinable public var isBackend: Bool { rights.contains(.backend) }

    /// Whether only the node's own limits bind the caller, and no quota, rate or share of one user.
    @inlinable public var hasNoUserLimits: Bool { isTrusted || isBackend }

    /// The caller is an admin or a backend, with or without topic lists.
    @inlinable public var isPrivileged: Bool { isAdmin || isBackend }

    /// A copy of this caller with additional rights.
    @inlinable public func adding(_ more: Rights) -> Caller {
        Caller(principal, rights.union(more), grants: grants, login: login, checkedAt: checkedAt)
    }

    /// Such a caller can read only public records. The other fields stay, which saves instructions.
    @inlinable @inline(__always)
    public func withoutRights(if isVoid: Bool) -> Caller {
        Caller(self, rights: isVoid ? [.readsNothing, .writesNothing] : rights)
    }

    @inlinable @inline(__always)
    init(_ other: Caller, rights: Rights) {
        principal = other.principal
        grants = other.grants
        self.rights = rights
        login = other.login
        checkedAt = other.checkedAt
    }

    public func with(login: LoginTag? = nil, checkedAt: Int) -> Caller {
        Caller(principal, rights, grants: grants, login: login ?? self.login, checkedAt: checkedAt)
    }

    /// For a caller from another node that has named its login: the end of the user's other logins
    /// does not concern it.
    public func forwarded(login id: UInt64) -> Caller {
        with(login: LoginTag(id: id).forwarded, checkedAt: checkedAt)
    }

    /// The same rights, which no revocation ends. Work that holds the locks of its keys runs like this:
    /// nobody can tell that it has not finished yet, and half of it would be worse than all.
    public var irrevocable: Caller { Caller(principal, rights, grants: grants) }
}

/// Tells one user's logins, sessions and API keys apart, by 31 random bits of their identifiers. If
/// two of them have the same tag, the revocation of one interrupts the other.
public struct LoginTag: Hashable, Sendable, BitwiseCopyable {
    @usableFromInline let bits: UInt32

    @inlinable init(bits: UInt32) { self.bits = bits }

    /// `id` is the lower half of the identifier, or another node's `id`.
    @inlinable public init(id: UInt64) {
        bits = id == 0 ? 0 : max(4, UInt32(truncatingIfNeeded: id) & ~1)
    }

    /// The client has shown no token or key, so only the end of all its user's logins concerns it.
    @inlinable public static var none: LoginTag { LoginTag(bits: 0) }
    /// Another node has checked a credential, and has not said which.
    public static var unknown: LoginTag { LoginTag(bits: 2).forwarded }

    /// The same login, as checked by another node.
    public var forwarded: LoginTag { LoginTag(bits: bits | 1) }
    public var isForwarded: Bool { bits & 1 == 1 }
    public var id: UInt64 { UInt64(bits & ~1) }

    public func mayBe(_ revoked: LoginTag) -> Bool { id == revoked.id || self == .unknown }
}

/// Identifies a list of topics. Equal lists share one number.
public typealias GrantsNumber = UInt32

/// Who may read a table's records. The first case is the default.
public enum ReadRule: UInt8, Sendable, BitwiseCopyable, CaseIterable {
    /// Everybody may read, even without a token.
    case open
    /// Everybody who is signed in.
    case authenticated
    /// Each user may read only their own records.
    case owner
    /// Clients whose token names the key.
    case granted
    case admin
    /// What `owner` means in the table `files`: the keys in the user's folder, or those that the
    /// token opens.
    case folder
    /// The table `pusher`: see `TableRules.channelRule`.
    case channels

    /// The rules that an admin can choose.
    public static var allCases: [ReadRule] { [.open, .authenticated, .owner, .granted, .admin] }
}

/// Who may create a table's records and change them.
public enum WriteRule: UInt8, Sendable, BitwiseCopyable, CaseIterable {
    /// Everybody who is signed in may create a record; only its owner may change it.
    case owner
    /// Everybody who is signed in may change every record that has an owner.
    case authenticated
    /// Clients whose token names the key.
    case granted
    case admin
    /// The rule of the table `files`. Like `ReadRule.folder`, but without `writesFiles` a client
    /// can only delete.
    case folder
    /// The table `pusher`: like `granted`, and backends too.
    case channels

    /// The rules that an admin can choose.
    public static var allCases: [WriteRule] { [.owner, .authenticated, .granted, .admin] }
}

/// A table's rules for reading and writing.
public struct TableRules: Hashable, Sendable, BitwiseCopyable {
    public var read: ReadRule
    public var write: WriteRule
    /// The admin set `read` explicitly for this table, so it also covers the records that are
    /// otherwise hidden. See `readableHiddenOwners`.
    public var isReadSet: Bool
    /// With `ReadRule.channels`: the rule that the admin has set. It opens only public channels.
    public var channelRule: ReadRule?

    /// The read rule as the admin knows it.
    public var shownRead: ReadRule { channelRule ?? read }

    @inlinable
    public init(read: ReadRule = .open, write: WriteRule = .owner, isReadSet: Bool = false) {
        self.read = read
        self.write = write
        self.isReadSet = isReadSet
    }

    /// The rules of a user's private space. No table rule opens that space to other users.
    public static let ofOwnSpace = TableRules(read: .owner, write: .owner, isReadSet: true)

    /// The owners whose records the caller may read.
    @inlinable @inline(__always)
    public func readableOwners(for caller: Caller) -> OwnerSet {
        if read == .open { return OwnerSet.owned.union(readableHiddenOwners(for: caller)) }
        return readableOwnersIfNotOpen(for: caller)
    }

    /// Which of the records that are hidden without an explicit `read` rule the caller may read.
    @inlinable @inline(__always)
    func readableHiddenOwners(for caller: Caller) -> OwnerSet {
        guard isReadSet || caller.rights.contains(.ownerless) else { return .nothing }
        return isReadSet || caller.isAdmin ? OwnerSet.ownerless.union(.hiddenAdmin) : .ownerless
    }

    /// Whether every record that the caller can read in the table is public. Only such lists are
    /// compressed.
    public func canReadOnlyPublicRecords(_ caller: Caller) -> Bool {
        read == .open && readableOwners(for: caller) == readableOwners(for: .nobody)
            && (isReadSet || !caller.isBackend)
    }

    @inlinable
    func readableOwnersIfNotOpen(for caller: Caller) -> OwnerSet {
        if read == .channels { return readableChannelOwners(for: caller) }
        guard caller.isSignedIn, !caller.rights.contains(.readsNothing) else { return .nothing }
        let owners: OwnerSet
        switch read {
        case .open: return OwnerSet.owned.union(readableHiddenOwners(for: caller))
        case .authenticated: owners = OwnerSet.owned.union(readableHiddenOwners(for: caller))
        case .owner: owners = caller.isAdmin ? .all : .own
        case .granted: owners = caller.isAdmin || caller.opensTopics ? .all : .nothing
        case .admin, .channels: owners = caller.isAdmin ? .all : .nothing
        case .folder: owners = caller.folderOwners
        }
        return owners.narrowedToGrants(of: caller)
    }

    @inline(never) @usableFromInline
    func readableChannelOwners(for caller: Caller) -> OwnerSet {
        let mayRead = !caller.rights.contains(.readsNothing)
        let readsAll = mayRead && (caller.isAdmin || caller.isBackend && channelRule != .admin)
        if readsAll, caller.grants == 0 { return .all }
        if channelRule == .open { return [.all, .onlyNamed, .orPublicChannels] }
        if readsAll { return [.all, .onlyNamed] }
        let owners = TableRules(read: channelRule ?? .admin, isReadSet: true).readableOwners(
            for: caller)
        if owners == .nothing || caller.opensTopics { return owners }
        return caller.grants == 0 ? owners.union([.onlyNamed, .orPublicChannels]) : .nothing
    }

    /// The owners whose inboxes the caller may mark by the claim `mark` of its token. The claim needs
    /// no write rule, but the reply has a count, so a table that is closed to readers refuses it.
    public func markableOwners(for caller: Caller) -> OwnerSet {
        let isClosed = read == .admin || read == .folder || read == .channels
        return caller.opensTopics && !isClosed ? [.all, .onlyNamed] : .nothing
    }

    /// The owners whose records the caller may change. `.nothing` also forbids creating records.
    @inlinable
    public func writableOwners(for caller: Caller) -> OwnerSet {
        guard caller.isSignedIn else {
            return write == .owner && caller.rights.contains(.writesAsNobody)
                ? .ownerless : .nothing
        }
        if caller.rights.contains(.writesNothing) { return .nothing }
        // The right to read a record does not include the right to change it.
        let ownerless: OwnerSet = caller.rights.contains(.ownerless) ? .ownerless : .nothing
        let owners: OwnerSet
        switch write {
        case .owner: owners = caller.isAdmin ? .all : OwnerSet.own.union(ownerless)
        case .authenticated: owners = OwnerSet.owned.union(.hiddenAdmin).union(ownerless)
        case .granted: owners = caller.isAdmin || caller.opensTopics ? .all : .nothing
        case .admin: owners = caller.isAdmin ? .all : .nothing
        case .channels: owners = caller.mayUsePrivateChannels ? .all : .nothing
        case .folder:
            owners = caller.folderOwners.union(
                caller.rights.contains(.writesFiles) ? [] : [.onlyNamed, .onlyDeletes])
        }
        return owners.narrowedToGrants(of: caller)
    }
}

extension Caller {
    @inlinable var opensTopics: Bool { grants != 0 && rights.contains(.opensTopics) }

    /// Within its topic lists, if it has any.
    @inlinable public var mayUsePrivateChannels: Bool { isAdmin || isBackend || opensTopics }

    @inlinable var folderOwners: OwnerSet {
        isAdmin || opensTopics ? .all : [.all, .onlyNamed, .inFolder]
    }
}

/// The owners whose records a caller may access in a table.
public struct OwnerSet: OptionSet, Hashable, Sendable, BitwiseCopyable {
    public let rawValue: UInt8

    @inlinable public init(rawValue: UInt8) { self.rawValue = rawValue }

    @inlinable public static var nothing: OwnerSet { OwnerSet([]) }
    @inlinable public static var own: OwnerSet { OwnerSet(rawValue: 1) }
    /// Records that nobody owns.
    @inlinable public static var ownerless: OwnerSet { OwnerSet(rawValue: 2) }
    @inlinable public static var others: OwnerSet { OwnerSet(rawValue: 4) }
    /// Limits access to the keys that the credential's topics match. The calling code checks each
    /// key.
    @inlinable public static var onlyNamed: OwnerSet { OwnerSet(rawValue: 8) }
    /// The owners that are `isHidden`.
    @inlinable public static var hiddenAdmin: OwnerSet { OwnerSet(rawValue: 16) }
    /// With `onlyNamed`, in the table `files`: only the keys in the user's folder; only deletions.
    @inlinable public static var inFolder: OwnerSet { OwnerSet(rawValue: 32) }
    @inlinable public static var onlyDeletes: OwnerSet { OwnerSet(rawValue: 64) }
    /// With `onlyNamed`, in the table `pusher`: also the keys of public channels.
    @inlinable public static var orPublicChannels: OwnerSet { OwnerSet(rawValue: 128) }

    @inlinable public static var owned: OwnerSet { OwnerSet(rawValue: 5) }
    @inlinable public static var all: OwnerSet { OwnerSet(rawValue: 23) }

    @inlinable func narrowedToGrants(of caller: Caller) -> OwnerSet {
        self == .nothing || caller.grants == 0 ? self : union(.onlyNamed)
    }

    /// Whether the client may access a record of this owner. `isNamed` says whether the
    /// credential's topics match the key, and is evaluated only if needed.
    @inlinable @inline(__always)
    public func allowsAccess(
        toRecordOf owner: Principal, for caller: Caller, isNamed: @autoclosure () -> Bool
    ) -> Bool {
        if self == .all { return true }
        let whose: OwnerSet =
            if owner == .anonymous {
                .ownerless
            } else if owner.isHidden {
                .hiddenAdmin
            } else {
                owner == caller.principal ? .own : .others
            }
        if contains(whose) { return mayRevealExistence(isNamed: isNamed()) }
        // This has no bit of its own, because nodes of different versions compare their sets.
        return caller.isBackend && owner.isPartOfNode && contains(.others)
            && !caller.rights.contains(.readsNothing) && (caller.grants == 0 || isNamed())
    }

    /// Whether the client may learn if a record exists. `isNamed`: whether the credential names the
    /// key, or a key that may be in the requested part of the table.
    @inlinable @inline(__always)
    public func mayRevealExistence(isNamed: @autoclosure () -> Bool) -> Bool {
        self != .nothing && (!contains(.onlyNamed) || isNamed())
    }
}
