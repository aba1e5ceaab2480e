import Identity

/// The SQL of a running node. deploy/migrations has the tables.
///
/// Accounts, keys and histories travel as the JSON that the node's own store keeps. So both stores share
/// one reader and one writer, and the statements turn fields into columns and back.
enum Statements {
    /// Rows in one result, and users in one batch of counts.
    static let pageRows = 500

    /// The server gives up before the node does, so that no statement outlives its connection for long.
    static let startSession = """
        SET statement_timeout = \(Postgres.timeoutMs - 1000);
        SET default_transaction_isolation = 'read committed';
        LISTEN needletail;
        DELETE FROM needletail.usage_batches WHERE added_at < now() - interval '90 days'
        """

    private static func timestampSQL(fromMs ms: String) -> String {
        "(timestamptz 'epoch' + (\(ms))::bigint * interval '1 millisecond')"
    }

    private static func epochMsSQL(from time: String) -> String {
        "(CASE WHEN isfinite(\(time)) THEN extract(epoch FROM \(time)) * 1000 END)::bigint"
    }

    // MARK: Reading accounts and keys

    private static let account = """
        json_strip_nulls(json_build_object('id', id, 'name', name, 'email', email,
            'password', password_hash, 'state', state, 'created_at', \(epochMsSQL(from: "created_at"))))
        """

    /// A node reads an expiry of 0 as "never". So an expiry at or before the Unix epoch is moved to
    /// just after it.
    private static let key = """
        json_strip_nulls(json_build_object('id', id, 'user', user_id, 'owner', user_name,
            'hash', key_hash, 'name', name, 'key_prefix', key_prefix, 'scopes', scopes,
            'read', read_topics, 'write', write_topics,
            'expires_at', CASE WHEN expires_at < \(timestampSQL(fromMs: "1")) THEN 1 ELSE \(epochMsSQL(from: "expires_at")) END,
            'created_at', \(epochMsSQL(from: "created_at")), 'last_used_at', \(epochMsSQL(from: "last_used_at"))))
        """

    static let revision = "SELECT latest FROM needletail.revision"

    /// `accounts`, `keys` and `changes` return the table, the id and the JSON of each row after
    /// `$1`. A deleted row has no JSON.
    static let accounts = selectPageSQL(of: "accounts", json: account)
    static let keys = selectPageSQL(of: "api_keys", json: key)
    static let changes = """
        SELECT source, id, CASE source
            WHEN 'accounts' THEN (SELECT \(account) FROM needletail.accounts WHERE id = c.id)
            ELSE (SELECT \(key) FROM needletail.api_keys WHERE id = c.id) END, revision
        FROM needletail.changes c WHERE revision > $1 ORDER BY revision LIMIT \(pageRows)
        """

    private static func selectPageSQL(of table: String, json: String) -> String {
        "SELECT '\(table)', id, \(json) FROM needletail.\(table) WHERE id > $1 ORDER BY id LIMIT \(pageRows)"
    }

    // MARK: Writing them

    static let addAccount = """
        INSERT INTO needletail.accounts (id, name, email, password_hash, state, created_at)
        SELECT j->>'id', j->>'name', j->>'email', j->>'password', j->>'state', \(timestampSQL(fromMs: "j->>'created_at'"))
        FROM (SELECT $1::jsonb AS j) given ON CONFLICT DO NOTHING RETURNING id
        """

    /// Updates an account only if its row still equals `$2`. A new password must not undo a change
    /// that the admin made on another node.
    static let changeAccount = """
        UPDATE needletail.accounts
        SET email = j->>'email', password_hash = j->>'password', state = j->>'state'
        FROM (SELECT $1::jsonb AS j, $2::jsonb AS former) given
        WHERE id = j->>'id' AND (email, password_hash, state)
            IS NOT DISTINCT FROM (former->>'email', former->>'password', former->>'state')
        RETURNING id
        """

    static let addKey = """
        INSERT INTO needletail.api_keys (id, user_id, user_name, name, key_prefix, key_hash, scopes,
            read_topics, write_topics, expires_at, created_at)
        SELECT j->>'id', j->>'user', j->>'owner', j->>'name', j->>'key_prefix', j->>'hash', j->'scopes',
            j->'read', j->'write', \(timestampSQL(fromMs: "j->>'expires_at'")), \(timestampSQL(fromMs: "j->>'created_at'"))
        FROM (SELECT $1::jsonb AS j) given RETURNING id
        """

    static let deleteKey =
        "DELETE FROM needletail.api_keys WHERE id = $1 AND user_id = $2 RETURNING id"

    static let recordKeyUse = """
        UPDATE needletail.api_keys SET last_used_at = \(timestampSQL(fromMs: "$2"))
        WHERE id = $1 AND (last_used_at IS NULL OR last_used_at < \(timestampSQL(fromMs: "$2")))
        """

    // MARK: Usage

    /// `$1` is the run, `$2` the number of the batch, `$3` its time, `$4` an object of counts by user. Rows
    /// are locked in order, so that the batches of two nodes do not deadlock.
    static let addUsage = """
        WITH fresh AS (
            INSERT INTO needletail.usage_batches AS b (run, batch) VALUES ($1, $2)
            ON CONFLICT (run) DO UPDATE SET batch = excluded.batch, added_at = now()
            WHERE b.batch < excluded.batch RETURNING run
        ), periods (period, ms, kept) AS (
            VALUES ('hour', 3600000::bigint, \(UsageHistory.hoursMax)),
                ('day', 86400000, \(UsageHistory.daysMax)), ('total', NULL, NULL)
        ), counts (user_id, c) AS (
            SELECT * FROM jsonb_each($4::jsonb)
        ), dropped AS (
            DELETE FROM needletail.usage u USING counts, periods
            WHERE u.user_id = counts.user_id AND u.period = periods.period
                AND starts_at <= \(timestampSQL(fromMs: "($3::bigint / ms - kept) * ms"))
        )
        INSERT INTO needletail.usage AS u
        SELECT user_id, period, \(timestampSQL(fromMs: "coalesce($3::bigint / ms * ms, 0)")), (c->>0)::bigint,
            (c->>1)::bigint, (c->>2)::bigint, (c->>3)::bigint, (c->>4)::bigint, (c->>5)::bigint
        FROM fresh, counts, periods ORDER BY user_id, period
        ON CONFLICT (user_id, period, starts_at) DO UPDATE SET reads = u.reads + excluded.reads,
            writes = u.writes + excluded.writes, deletes = u.deletes + excluded.deletes,
            failures = u.failures + excluded.failures, bytes_in = u.bytes_in + excluded.bytes_in,
            bytes_out = u.bytes_out + excluded.bytes_out
        """

    static let history = """
        WITH own AS (
            SELECT period, \(epochMsSQL(from: "starts_at")) AS ms,
                ARRAY[reads, writes, deletes, failures, bytes_in, bytes_out] AS counts
            FROM needletail.usage WHERE user_id = $1
        )
        SELECT row_to_json(history) FROM (SELECT
            coalesce((SELECT counts FROM own WHERE period = 'total' AND ms = 0), '{0,0,0,0,0,0}') AS total,
            ARRAY(SELECT ms / 3600000 || counts FROM own WHERE period = 'hour' ORDER BY ms) AS hours,
            ARRAY(SELECT ms / 86400000 || counts FROM own WHERE period = 'day' ORDER BY ms) AS days
        ) history
        """
}
