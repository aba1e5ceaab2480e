import CPostgres
public import Options

/// `needletail migrate`: brings the tables in PostgreSQL to the version that this program uses.
public enum Migrations {
    /// A migration may rewrite a large table, or wait for another run of this command.
    private static let timeoutMs: Int32 = 3_600_000
    /// An advisory lock is identified by a number. This one spells "needleta".
    private static let lock = 0x6E65_6564_6C65_7461

    /// Returns a sentence that says what was done.
    public static func run(_ url: Options.Secret, for purpose: Postgres.Purpose)
        throws(Postgres.Failure) -> String
    {
        let postgres = try Postgres(url, for: purpose)
        let latest = purpose.latestVersion
        try postgres.connect()
        try postgres.run(
            "BEGIN ISOLATION LEVEL READ COMMITTED; SELECT pg_advisory_xact_lock(\(lock))",
            timeoutMs: timeoutMs)
        let found = try readSchemaVersion(postgres)
        // Its mirrors would stay without guards.
        guard purpose != .outbox || found != 1 else {
            throw Postgres.Failure(
                purpose: purpose,
                reason: "a version before 1.3.0 has made the outbox; migrate with 1.3.0 first",
                isAboutVersion: true)
        }
        for done in found..<latest {
            let sql = unsafe String(cString: postgres_series_sql(purpose.series, Int32(done + 1)))
            try postgres.run(sql, timeoutMs: timeoutMs)
        }
        // An owner that has waited for this migration has not stopped, although it has no lease.
        let handover =
            purpose == .outbox && found == latest ? try releaseOutboxOwnership(postgres) : ""
        try postgres.run("COMMIT")
        let name = purpose == .outbox ? "outbox" : "database"
        return found == latest
            ? "The \(name) is at version \(latest) already." + handover
            : "The \(name) went from version \(found) to \(latest)."
    }

    /// Frees the outbox for another cluster. People repeat the command at each deployment, so it
    /// takes nothing from an owner that still reads.
    private static func releaseOutboxOwnership(_ postgres: Postgres) throws(Postgres.Failure)
        -> String
    {
        try postgres.run("LOCK TABLE needletail.outbox_lease IN EXCLUSIVE MODE")
        let rows = try postgres.run(
            "SELECT ends_at > clock_timestamp() FROM needletail.outbox_lease WHERE cluster_id <> ''"
        )
        if rows.isEmpty { return "" }
        if rows == [["t"]] {
            return "\nIt stays with the node or cluster that reads it. To hand it over, stop that "
                + "one, wait 5 s, and repeat this command."
        }
        try postgres.run("UPDATE needletail.outbox_lease SET cluster_id = ''")
        return "\nIts reader has stopped, so it goes to the next node or cluster that reads it."
    }

    /// A node never migrates the schema itself, so its role does not need that privilege.
    public static func requireLatestVersion(_ postgres: Postgres) throws(Postgres.Failure) {
        let found = try readSchemaVersion(postgres)
        let latest = postgres.purpose.latestVersion
        guard found < latest else { return }
        throw Postgres.Failure(
            purpose: postgres.purpose,
            reason: "the database is at version \(found), not \(latest); run needletail migrate",
            isAboutVersion: true)
    }

    private static func readSchemaVersion(_ postgres: Postgres) throws(Postgres.Failure) -> Int {
        let table = postgres.purpose == .outbox ? "outbox_migrations" : "migrations"
        let tables = try postgres.queryInteger(
            "SELECT count(*) FROM pg_tables WHERE schemaname = 'needletail' AND tablename = '\(table)'"
        )
        guard tables > 0 else { return 0 }
        let found = try postgres.queryInteger(
            "SELECT greatest(max(version), 0) FROM needletail.\(table)")
        guard found <= postgres.purpose.latestVersion else {
            throw Postgres.Failure(
                purpose: postgres.purpose,
                reason: "a newer needletail took the database to version \(found); use that one",
                isAboutVersion: true)
        }
        return found
    }
}

extension Postgres.Purpose {
    fileprivate var series: Int32 { self == .outbox ? 1 : 0 }
    fileprivate var latestVersion: Int { Int(postgres_series_length(series)) }
}
