-- Accounts, API keys and usage. `needletail migrate` runs this file; so does `psql -1 -f`.

CREATE SCHEMA IF NOT EXISTS needletail;

CREATE TABLE needletail.migrations (
    version integer PRIMARY KEY,
    applied_at timestamptz NOT NULL DEFAULT now()
);

CREATE TABLE needletail.accounts (
    id text PRIMARY KEY,
    name text NOT NULL UNIQUE,
    email text,
    password_hash text NOT NULL CHECK (password_hash LIKE '$scrypt$%'),
    state text NOT NULL CHECK (state IN ('active', 'inactive', 'deleted')),
    created_at timestamptz NOT NULL
);
-- "C": nodes fold ASCII letters only, whatever the language of the database is.
CREATE UNIQUE INDEX accounts_email_key ON needletail.accounts (lower(email COLLATE "C"));

-- user_id is no foreign key, here and in usage: the admin and an application's users have no account.
CREATE TABLE needletail.api_keys (
    id text PRIMARY KEY,
    user_id text NOT NULL,
    user_name text NOT NULL,
    name text NOT NULL,
    key_prefix text NOT NULL,
    key_hash text NOT NULL UNIQUE,
    scopes jsonb NOT NULL,
    read_topics jsonb,
    write_topics jsonb,
    expires_at timestamptz,
    created_at timestamptz NOT NULL,
    last_used_at timestamptz
);

-- A user has one total, which starts in 1970, and at most 48 hours and 92 days.
CREATE TABLE needletail.usage (
    user_id text NOT NULL,
    period text NOT NULL CHECK (period IN ('hour', 'day', 'total')),
    starts_at timestamptz NOT NULL,
    reads bigint NOT NULL,
    writes bigint NOT NULL,
    deletes bigint NOT NULL,
    failures bigint NOT NULL,
    bytes_in bigint NOT NULL,
    bytes_out bigint NOT NULL,
    PRIMARY KEY (user_id, period, starts_at)
);

-- The last batch of counts from each run of a node. A batch that is sent twice is added once.
CREATE TABLE needletail.usage_batches (
    run text PRIMARY KEY,
    batch bigint NOT NULL,
    added_at timestamptz NOT NULL DEFAULT now()
);

-- Nodes keep accounts and keys in memory, and follow this list of the rows that have changed.
CREATE TABLE needletail.changes (
    revision bigint PRIMARY KEY,
    source text NOT NULL,
    id text NOT NULL
);

-- One row and no sequence: its lock makes revisions commit in order and without gaps.
CREATE TABLE needletail.revision (latest bigint PRIMARY KEY);
INSERT INTO needletail.revision VALUES (0);

CREATE FUNCTION needletail.note_change() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    taken bigint;
BEGIN
    UPDATE needletail.revision SET latest = latest + 1 RETURNING latest INTO taken;
    INSERT INTO needletail.changes VALUES (taken, TG_TABLE_NAME, coalesce(NEW.id, OLD.id));
    -- A node that has missed more reads all rows again.
    DELETE FROM needletail.changes WHERE revision = taken - 10000;
    NOTIFY needletail;
    RETURN NULL;
END $$;

CREATE TRIGGER note_change AFTER INSERT OR UPDATE ON needletail.accounts
    FOR EACH ROW EXECUTE FUNCTION needletail.note_change();
CREATE TRIGGER note_change AFTER INSERT OR UPDATE OR DELETE ON needletail.api_keys
    FOR EACH ROW EXECUTE FUNCTION needletail.note_change();

-- Changes that nodes could not follow.
CREATE FUNCTION needletail.refuse() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    RAISE EXCEPTION '%', TG_ARGV[0];
END $$;

CREATE TRIGGER refuse BEFORE DELETE OR TRUNCATE OR UPDATE OF id, name ON needletail.accounts
    EXECUTE FUNCTION needletail.refuse('An account keeps its id and its name: set its state to deleted');
CREATE TRIGGER refuse BEFORE TRUNCATE OR UPDATE OF id ON needletail.api_keys
    EXECUTE FUNCTION needletail.refuse('Nodes would keep the old keys: use DELETE');

INSERT INTO needletail.migrations (version) VALUES (1);
