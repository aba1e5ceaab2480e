import CPostgres
public import Options

/// `needletail migrate`: brings the tables in PostgreSQL to the version that this program uses.
public enum Migrations {
    private static var latest: Int { Int(postgres_migration_count()) }
    /// A migration may rewrite a large table, or wait for another run of this command.
    private static let timeoutMs: Int32 = 3_600_000
    /// An advisory lock is identified by a number. This one spells "needleta".
    private static let lock = 0x6E65_6564_6C65_7461

    /// Returns a sentence that says what was done.
    public static func run(_ url: Options.Secret) throws(Postgres.Failure) -> String {
        let postgres = try Postgres(url)
        try postgres.connect()
        try postgres.run(
            "BEGIN ISOLATION LEVEL READ COMMITTED; SELECT pg_advisory_xact_lock(\(lock))",
            timeoutMs: timeoutMs)
        let found = try version(postgres)
        for done in found..<latest {
            let sql = unsafe String(cString: postgres_migration(Int32(done + 1)))
            try postgres.run(sql, timeoutMs: timeoutMs)
        }
        try postgres.run("COMMIT")
        return found == latest
            ? "The database is at version \(latest) already."
            : "The database went from version \(found) to \(latest)."
    }

    /// A node never migrates the schema itself, so its role does not need that privilege.
    static func requireLatest(_ postgres: Postgres) throws(Postgres.Failure) {
        let found = try version(postgres)
        guard found < latest else { return }
        throw Postgres.Failure(
            reason: "the database is at version \(found), not \(latest); run needletail migrate")
    }

    private static func version(_ postgres: Postgres) throws(Postgres.Failure) -> Int {
        let tables = try postgres.number(
            "SELECT count(*) FROM pg_tables WHERE schemaname = 'needletail' AND tablename = 'migrations'"
        )
        guard tables > 0 else { return 0 }
        let found = try postgres.number(
            "SELECT greatest(max(version), 0) FROM needletail.migrations")
        guard found <= latest else {
            throw Postgres.Failure(
                reason: "a newer needletail took the database to version \(found); use that one")
        }
        return found
    }
}
