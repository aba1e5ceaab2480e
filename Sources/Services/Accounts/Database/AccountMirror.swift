import Safety
public import Storage
import Identity
public import Machine

/// Keeps the accounts and API keys in memory equal to those in PostgreSQL, so that no login and no request
/// waits for the database. With `DATABASE_URL`, nothing else adds a key to `KeyRing` or removes one.
public struct AccountMirror {
    let postgres: Postgres
    let credentials: SharedCredentials
    let owners: OwnerNumbers
    let shardWakers: [Waker]
    let log: Logger
    /// The last change that was applied.
    var revision = 0

    public init(
        postgres: Postgres, credentials: SharedCredentials, owners: OwnerNumbers,
        shardWakers: [Waker], log: Logger
    ) {
        self.postgres = postgres
        self.credentials = credentials
        self.owners = owners
        self.shardWakers = shardWakers
        self.log = log
    }

    /// Reads all rows. `adopt` gets the accounts, a page at a time.
    mutating func readAllRows(adopt: ([Account]) -> Void) throws(Postgres.Failure) {
        // Read first: a row that changes between two pages is then read again by `readChangedRows`.
        let latest = try postgres.queryInteger(Statements.revision)
        var gone = credentials.keys.identifiers
        for statement in [Statements.accounts, Statements.keys] {
            var rows = try postgres.run(statement, [""])
            while let last = rows.last {
                applyRows(rows, adopt: adopt)
                gone.subtract(rows.compactMap { Self.parseIdentifier($0[1]) })
                rows = try postgres.run(statement, [last[1]])
            }
        }
        for id in gone { replaceKey(id, with: nil) }
        revision = latest
    }

    /// Reads the rows that have changed.
    mutating func readChangedRows(adopt: ([Account]) -> Void) throws(Postgres.Failure) {
        while true {
            let rows = try postgres.run(Statements.changes, ["\(revision)"])
            guard let last = rows.last else { return }
            // If the revisions have a gap, this node has missed changes. So it reads all rows
            // again.
            guard Int(last[3]) == revision + rows.count else {
                return try readAllRows(adopt: adopt)
            }
            applyRows(rows, adopt: adopt)
            revision += rows.count
            if rows.count < Statements.pageRows { return }
        }
    }

    private func applyRows(_ rows: [[String]], adopt: ([Account]) -> Void) {
        var accounts: [Account] = []
        for row in rows {
            let table = row[0]
            let id = row[1]
            let json = Array(row[2].utf8)
            if table == "accounts" {
                let readable = Account(encoded: json.bytes)
                if let account = readable ?? Account(disablingUnreadable: json) {
                    owners.registerName(of: account)
                    accounts.append(account)
                }
                if readable != nil { continue }
            } else if let id = Self.parseIdentifier(id) {
                // A key that can't be decoded is treated as deleted.
                let key = json.isEmpty ? nil : StoredKey(encoded: json)
                replaceKey(id, with: key)
                if key != nil || json.isEmpty { continue }
            }
            log.warn(
                "unreadable row in the database", ("table", table), ("id", id),
                ("hint", "this account or API key is disabled until you correct its row"))
        }
        if !accounts.isEmpty { adopt(accounts) }
    }

    private func replaceKey(_ id: Identifier, with key: StoredKey?) {
        if var known = credentials.keys.key(id) {
            known.lastUsedAtMs = key?.lastUsedAtMs ?? 0
            if known == key { return credentials.keys.recordUse(of: id, atMs: known.lastUsedAtMs) }
            credentials.keys.remove(id)
            credentials.revocations.history.record(.init(deleting: known))
            // Event streams that use a revoked API key must end at once, even on a sleeping shard.
            for waker in shardWakers { waker.wake() }
        }
        if let key { credentials.keys.add(key) }
    }

    private static func parseIdentifier(_ text: String) -> Identifier? {
        let bytes = Array(text.utf8)
        return Identifier(bytes.bytes)
    }
}
