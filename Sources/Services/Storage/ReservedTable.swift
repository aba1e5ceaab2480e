public import Keyspace
import Safety

/// Tables for the node's internal records. They are stored like all others, so they are journaled
/// and recovered in the same way. Their names begin with `_`, which is forbidden for users' tables,
/// so no request can name them.
///
/// They are the first tables of every node, so their numbers are constants.
public enum ReservedTable {
    /// `name` → the account.
    @inlinable public static var accounts: TableNumber { 0 }
    /// A table's name → its settings.
    @inlinable public static var settings: TableNumber { 1 }
    /// The identifier of an owner who has no account here (their token was signed elsewhere) → the
    /// name to show for them.
    @inlinable public static var owners: TableNumber { 2 }
    /// A cleared table and the shard that cleared it → nothing. The record's stamp says up to which
    /// change the table was cleared.
    @inlinable public static var cleared: TableNumber { 3 }
    /// Renewals and revocations: the identifier of a login or a user → `EndedLogins.End`.
    @inlinable public static var logins: TableNumber { 4 }
    /// The identifier of an API key → `StoredKey`.
    @inlinable public static var apiKeys: TableNumber { 5 }
    /// The identifier of a user → `UsageHistory`.
    @inlinable public static var usage: TableNumber { 6 }
    /// The pages and side records of logs; see `LogParts`.
    @inlinable public static var logs: TableNumber { LogParts.table }
    /// A present key and a node → `PresenceMarker`.
    @inlinable public static var holds: TableNumber { 8 }
    /// Hooks, their pending deliveries, and the key of Web Push; see `HookRecord`.
    @inlinable public static var hooks: TableNumber { 9 }
    @inlinable public static var count: TableNumber { 10 }

    /// The tables that a restore into a running node fills.
    public static let restored = [settings, owners, accounts, logins, apiKeys, hooks, holds]

    /// Whether records of this table decide who may see, get or change entries. See `GuardUpdate`.
    public static func hasGuards(_ table: TableNumber) -> Bool {
        [settings, accounts, logins, apiKeys, hooks].contains(table)
    }

    private static let names: [StaticString] = [
        "_accounts", "_tables", "_owners", "_cleared", "_logins", "_apikeys",
        "_usage", "_logs", "_holds", "_hooks",
    ]

    public static func name(of table: TableNumber) -> [UInt8] { Array("\(names[Int(table)])".utf8) }

    /// The names of those that have the node's own state. The parts of logs are its users' data.
    public static var namesWithoutLogs: [[UInt8]] { (0..<count).filter { $0 != logs }.map(name) }

    /// Gives the reserved tables their numbers. Called before any other table gets one.
    public static func register(in tables: inout Tables) {
        for (index, name) in names.enumerated() {
            let number = tables.findOrCreate(name.bytes, in: .shared)
            invariant(number == TableNumber(index), "a reserved table has another's number")
        }
    }
}
