/// Who may see a record, and who may change it.
///
/// This file is the only place that decides it, for every verb of every protocol. A table has two
/// rules, an asker has a principal, rights, and perhaps a list of topics (`Grants`). The rules and
/// the asker give an `OwnerSet`: whose records of the table are open to this asker. It is worked
/// out when it is needed, from the rules as they are at that moment. No session, stream or message
/// keeps one.

/// The principal and rights with which a command runs. Created when a credential is checked, and
/// sent with each command to the key's shard.
public struct Asker: Hashable, Sendable, BitwiseCopyable {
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
        /// May write without a user: a Redis client on this machine.
        @inlinable public static var writesAsNobody: Rights { Rights(rawValue: 8) }
        /// An API key without the scope `read`, or without `write`. It can still read public
        /// records.
        @inlinable public static var readsNothing: Rights { Rights(rawValue: 16) }
        @inlinable public static var writesNothing: Rights { Rights(rawValue: 32) }
        /// A credential of the admin that may not administer the node.
        @inlinable public static var plain: Rights { Rights(rawValue: 64) }
    }

    public let principal: Principal
    /// The credential's list of topics; 0: it has none.
    public let grants: GrantsNumber
    public let rights: Rights

    @inlinable
    public init(_ principal: Principal, _ rights: Rights = [], grants: GrantsNumber = 0) {
        self.principal = principal
        self.rights =
            principal == .system && !rights.contains(.plain)
            ? rights.union([.admin, .ownerless]) : rights
        self.grants = grants
    }

    /// A client that has presented no credential.
    public static let nobody = Asker(.anonymous)
    public static let admin = Asker(.system)
    /// A Redis client on this machine that has not logged in.
    public static let defaultUser = Asker(.anonymous, [.ownerless, .writesAsNobody])

    @inlinable public var isSignedIn: Bool { principal != .anonymous }
    @inlinable public var isAdmin: Bool { rights.contains(.admin) }
    /// May change the node itself: its tables, users and connections. An admin's credential that names
    /// topics is for those topics only.
    @inlinable public var mayAdminister: Bool { isAdmin && grants == 0 }

    /// Signed in, and no admin.
    public var isOrdinaryUser: Bool { isSignedIn && !mayAdminister }

    /// The same asker with further rights.
    @inlinable public func adding(_ more: Rights) -> Asker {
        Asker(principal, rights.union(more), grants: grants)
    }
}

/// The number of a list of topics. Equal lists have one number.
public typealias GrantsNumber = UInt32

/// Who may read a table's records. The first case is the default.
public enum ReadRule: UInt8, Sendable, BitwiseCopyable, CaseIterable {
    /// Everybody, without a token.
    case open
    /// Everybody who is signed in.
    case authenticated
    /// Each user their own records.
    case owner
    /// Clients whose token names the key.
    case granted
    case admin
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
}

/// A table's rules for reading and writing.
public struct TableRules: Hashable, Sendable, BitwiseCopyable {
    public var read: ReadRule
    public var write: WriteRule
    /// The admin has set `read` for this very table, so it holds for records without an owner too.
    public var isReadSet: Bool

    @inlinable
    public init(read: ReadRule = .open, write: WriteRule = .owner, isReadSet: Bool = false) {
        self.read = read
        self.write = write
        self.isReadSet = isReadSet
    }

    /// The rules of a user's own space. The rules of tables do not open it to other users.
    public static let ofOwnSpace = TableRules(read: .owner, write: .owner, isReadSet: true)

    /// Whose records the asker may see.
    @inlinable @inline(__always)
    public func reading(_ asker: Asker) -> OwnerSet {
        if read == .open { return isReadSet || asker.rights.contains(.ownerless) ? .all : .owned }
        return readingClosed(asker)
    }

    /// Whether every record that the asker can read in the table is public. Only such lists are
    /// compressed.
    public func showsOnlyPublic(to asker: Asker) -> Bool {
        read == .open && reading(asker) == reading(.nobody)
    }

    @inlinable
    func readingClosed(_ asker: Asker) -> OwnerSet {
        guard asker.isSignedIn, !asker.rights.contains(.readsNothing) else { return .nothing }
        let ownerless: OwnerSet =
            isReadSet || asker.rights.contains(.ownerless) ? .ownerless : .nothing
        let reach: OwnerSet
        switch read {
        case .open: return OwnerSet.owned.union(ownerless)
        case .authenticated: reach = OwnerSet.owned.union(ownerless)
        case .owner: reach = asker.isAdmin ? .all : .own
        case .granted: reach = asker.isAdmin || asker.opensTopics ? .all : .nothing
        case .admin: reach = asker.isAdmin ? .all : .nothing
        }
        return reach.narrowed(by: asker)
    }

    /// Whose records the asker may change. `.nothing`: the asker may not create any either.
    @inlinable
    public func writing(_ asker: Asker) -> OwnerSet {
        guard asker.isSignedIn else {
            return write == .owner && asker.rights.contains(.writesAsNobody) ? .ownerless : .nothing
        }
        if asker.rights.contains(.writesNothing) { return .nothing }
        // The right to read a record does not include the right to change it.
        let ownerless: OwnerSet = asker.rights.contains(.ownerless) ? .ownerless : .nothing
        let reach: OwnerSet
        switch write {
        case .owner: reach = asker.isAdmin ? .all : OwnerSet.own.union(ownerless)
        case .authenticated: reach = OwnerSet.owned.union(ownerless)
        case .granted: reach = asker.isAdmin || asker.opensTopics ? .all : .nothing
        case .admin: reach = asker.isAdmin ? .all : .nothing
        }
        return reach.narrowed(by: asker)
    }
}

extension Asker {
    @inlinable var opensTopics: Bool { grants != 0 && rights.contains(.opensTopics) }
}

/// The owners whose records an asker may access in a table.
public struct OwnerSet: OptionSet, Hashable, Sendable, BitwiseCopyable {
    public let rawValue: UInt8

    @inlinable public init(rawValue: UInt8) { self.rawValue = rawValue }

    @inlinable public static var nothing: OwnerSet { OwnerSet([]) }
    @inlinable public static var own: OwnerSet { OwnerSet(rawValue: 1) }
    /// Records that nobody owns.
    @inlinable public static var ownerless: OwnerSet { OwnerSet(rawValue: 2) }
    @inlinable public static var others: OwnerSet { OwnerSet(rawValue: 4) }
    /// Only keys that the asker's credential names. The caller has to check whether a key is one.
    @inlinable public static var onlyNamed: OwnerSet { OwnerSet(rawValue: 8) }

    @inlinable public static var owned: OwnerSet { OwnerSet(rawValue: 5) }
    @inlinable public static var all: OwnerSet { OwnerSet(rawValue: 7) }

    @inlinable func narrowed(by asker: Asker) -> OwnerSet {
        self == .nothing || asker.grants == 0 ? self : union(.onlyNamed)
    }

    /// Whether a record of this owner is open to the asker. `isNamed` is evaluated only where it
    /// matters: does the asker's credential name the key?
    @inlinable @inline(__always)
    public func covers(
        recordOf owner: Principal, for asker: Asker, isNamed: @autoclosure () -> Bool
    ) -> Bool {
        if self == .all { return true }
        let whose: OwnerSet =
            owner == .anonymous ? .ownerless : owner == asker.principal ? .own : .others
        return contains(whose) && admits(isNamed: isNamed())
    }

    /// Whether the asker may learn if a record exists. `isNamed`: whether the credential names the
    /// key, or a key that may be in the requested part of the table.
    @inlinable @inline(__always)
    public func admits(isNamed: @autoclosure () -> Bool) -> Bool {
        self != .nothing && (!contains(.onlyNamed) || isNamed())
    }
}
