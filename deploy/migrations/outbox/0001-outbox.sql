-- The outbox: calls that an application makes in its transactions, and that a node applies after
-- the commit. `needletail migrate` runs this file with OUTBOX_URL; so does `psql -1 -f`.

CREATE SCHEMA IF NOT EXISTS needletail;

-- The schema's owner can replace the functions below, and so gain the rights of their callers.
DO $$ BEGIN
    PERFORM FROM pg_namespace
        WHERE nspname = 'needletail' AND pg_has_role(nspowner, current_user, 'MEMBER');
    IF NOT FOUND THEN
        RAISE insufficient_privilege USING
            MESSAGE = 'another role owns the schema needletail; migrate as that role, or drop it';
    END IF;
END $$;

-- Accounts count their versions in another table, so a database may have either or both.
CREATE TABLE needletail.outbox_migrations (
    version integer PRIMARY KEY,
    applied_at timestamptz NOT NULL DEFAULT now()
);

-- Ids do not commit in order, so the reader gives each committed row a number, and applies the
-- rows in the order of their numbers. A log remembers the last number, and ignores a repetition.
CREATE TABLE needletail.outbox (
    id bigint GENERATED ALWAYS AS IDENTITY,
    number bigint NOT NULL DEFAULT 0,
    called_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    verb text NOT NULL,
    topic text NOT NULL,
    value text,
    expires_at timestamptz,
    keep integer,
    PRIMARY KEY (number, id)
) WITH (
    autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 10000, vacuum_truncate = off
);
CREATE SEQUENCE needletail.outbox_numbers;

-- Calls that a node can never apply. They are a problem of the node until they are deleted.
CREATE TABLE needletail.failed (
    id bigint NOT NULL,
    called_at timestamptz NOT NULL,
    failed_at timestamptz NOT NULL DEFAULT now(),
    verb text NOT NULL,
    topic text NOT NULL,
    value text,
    reason text NOT NULL,
    PRIMARY KEY (id, called_at)
);

-- Topics that can't be written now. The reader passes over their calls until it tries them again.
CREATE TABLE needletail.outbox_delayed (topic text PRIMARY KEY);

CREATE TABLE needletail.outbox_lease (reader text PRIMARY KEY, ends_at timestamptz NOT NULL);
INSERT INTO needletail.outbox_lease VALUES ('', 'epoch');

-- What applications call -------------------------------------------------------------------------

CREATE FUNCTION needletail.check_topic(topic text) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    name text := split_part(topic, '/', 1);
    key_bytes integer := octet_length(convert_to(topic, 'UTF8')) - length(name) - 1;
BEGIN
    IF topic IS NULL OR name COLLATE "C" !~ '^[A-Za-z0-9-][A-Za-z0-9._-]*$' OR length(name) > 128
        OR key_bytes NOT BETWEEN 1 AND 1024
    THEN
        RAISE invalid_parameter_value USING
            MESSAGE = format('needletail: %L is not a topic', left(topic, 200)),
            HINT = 'A topic is TABLE/KEY. A table has 1 to 128 of A-Za-z0-9._- and does not begin '
                'with . or _. A key has 1 to 1024 bytes.';
    END IF;
    IF name = ANY ('{files, key, auth, signup, login, logout, token, apikeys, usage, v1, subscribe,
        ws, client, membership, health, ready, metrics, stats, admin, dashboard, cluster, store,
        docs, password, file, hooks, push-key, needletail.js, openapi.json, assets, favicon.ico,
        robots.txt}')
    THEN
        RAISE invalid_parameter_value USING
            MESSAGE = format('needletail: the node uses the name %L itself', name);
    END IF;
END $$;

-- It has its caller's rights and search_path, so it works only inside the next four functions.
CREATE FUNCTION needletail.enqueue(verb text, topic text, value jsonb, ttl interval, keep integer)
RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    PERFORM needletail.check_topic(topic);
    IF value IS NULL AND verb <> 'delete' THEN
        RAISE null_value_not_allowed USING
            MESSAGE = 'needletail: the value is NULL', HINT = 'JSON''s null is ''null''::jsonb.';
    END IF;
    IF ttl <= interval '0' OR ttl > interval '100 years' OR keep < 0 THEN
        RAISE invalid_parameter_value USING
            MESSAGE = 'needletail: ttl is above 0 and at most 100 years, and keep is 0 or more';
    END IF;
    -- The node reads UTF-8, and one value that has no such form would fail the read of all others.
    INSERT INTO needletail.outbox (verb, topic, value, expires_at, keep) VALUES (
        verb, topic, convert_from(convert_to(value::text, 'UTF8'), 'UTF8'),
        clock_timestamp() + ttl, keep);
    IF coalesce(nullif(current_setting('needletail.notify', true), ''), 'on')::boolean THEN
        NOTIFY needletail_outbox;
    END IF;
END $$;

CREATE FUNCTION needletail.put(topic text, value jsonb, ttl interval DEFAULT NULL) RETURNS void
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
AS $$ BEGIN PERFORM needletail.enqueue('put', topic, value, ttl, NULL); END $$;

CREATE FUNCTION needletail.delete(topic text) RETURNS void
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
AS $$ BEGIN PERFORM needletail.enqueue('delete', topic, NULL, NULL, NULL); END $$;

CREATE FUNCTION needletail.append(topic text, value jsonb, keep integer DEFAULT NULL) RETURNS void
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
AS $$ BEGIN PERFORM needletail.enqueue('append', topic, value, NULL, keep); END $$;

CREATE FUNCTION needletail.publish(topic text, value jsonb) RETURNS void
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
AS $$ BEGIN PERFORM needletail.enqueue('publish', topic, value, NULL, NULL); END $$;

-- Mirrors ----------------------------------------------------------------------------------------

-- Under a snapshot that is older than the table's lock, a scan would miss rows.
CREATE FUNCTION needletail.check_isolation(action text) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF current_setting('transaction_isolation') NOT LIKE 'read %' THEN
        RAISE invalid_transaction_state USING
            MESSAGE = format('needletail: %s needs the isolation level READ COMMITTED', action);
    END IF;
END $$;

-- A table's owner chooses its types, and their casts run with the rights of whoever mirrors it. So
-- the owner must have those rights already. `name` is the table that the trigger function reads.
CREATE FUNCTION needletail.check_source(source regclass, name text) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF source IS DISTINCT FROM to_regclass(name) THEN
        RAISE insufficient_privilege USING
            MESSAGE = format('needletail: this trigger mirrors %s, not %s', name, source),
            HINT = 'After a rename, call needletail.mirror again.';
    END IF;
    PERFORM FROM pg_class WHERE oid = source AND pg_has_role(relowner, current_user, 'MEMBER');
    IF NOT FOUND THEN
        RAISE insufficient_privilege USING
            MESSAGE = format('needletail: %I may not mirror %s', current_user, source),
            HINT = 'Call needletail.mirror as the table''s owner: grant it the functions, and SET '
                'ROLE. If the owner has changed, call needletail.unmirror first.';
    END IF;
END $$;

-- The records stay as they are.
CREATE FUNCTION needletail.unmirror(source regclass) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET client_min_messages = warning AS $$
DECLARE
    handler regprocedure;
BEGIN
    FOR handler IN
        SELECT DISTINCT tgfoid FROM pg_trigger
        WHERE tgrelid = source AND tgname IN ('needletail_mirror', 'needletail_mirror_truncate')
    LOOP
        EXECUTE format('DROP FUNCTION %s CASCADE', handler);
    END LOOP;
END $$;

-- Each table gets a trigger function that belongs to the caller. So the table's writers need no
-- grant, and no cast of the caller's runs with the rights of this schema's owner.
CREATE FUNCTION needletail.mirror(source regclass, target text, key_column text, columns text[])
RETURNS void LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp SET row_security = off
SET timezone = UTC SET bytea_output = hex SET extra_float_digits = 1 AS $$
DECLARE
    -- In these three expressions, %1$s stands for a row. Columns are always in quotes, because
    -- quote_ident does not know the keywords of PL/pgSQL.
    key text := '%1$s."' || regexp_replace(key_column, '["%]', E'\\&\\&', 'g') || '"';
    topic text := replace(quote_literal(target || '/'), '%', '%%')
        || ' || (to_jsonb(' || key || ') #>> ''{}'')';
    value text;
    equals text;
    handler text;
BEGIN
    PERFORM needletail.check_topic(target || '/key'), needletail.check_isolation('mirror');
    -- Writers wait from here to the commit, so the copy and the triggers leave no gap.
    EXECUTE format('LOCK TABLE %s IN SHARE ROW EXCLUSIVE MODE', source);
    PERFORM needletail.check_source(source, source::text);
    SELECT format('%s.needletail_mirror_%s', relnamespace::regnamespace, left(md5(random()::text), 12))
        INTO handler FROM pg_class
        WHERE oid = source AND relkind = 'r'
            AND NOT EXISTS (SELECT FROM pg_inherits WHERE inhparent = source);
    IF NOT FOUND THEN
        RAISE wrong_object_type USING
            MESSAGE = format('needletail: %s is no plain table', source),
            HINT = 'Mirror each of its partitions.';
    END IF;
    SELECT format('OPERATOR(%s.=)', opcnamespace::regnamespace) INTO equals
        FROM pg_index
        JOIN pg_attribute ON attrelid = indrelid AND attnum = indkey[0]
        JOIN pg_opclass ON pg_opclass.oid = indclass[0]
        WHERE indrelid = source AND attname = key_column AND attnotnull
            AND indisunique AND indimmediate AND indisvalid AND indnkeyatts = 1 AND indpred IS NULL;
    IF NOT FOUND THEN
        RAISE invalid_column_reference USING
            MESSAGE = format('needletail: %L is no key of %s', key_column, source),
            HINT = 'Name the primary key, or a column that is UNIQUE and NOT NULL.';
    END IF;
    SELECT '(SELECT to_jsonb(named.*) FROM (SELECT '
        || string_agg('%1$s."' || regexp_replace(name, '["%]', E'\\&\\&', 'g') || '"', ', ')
        || ') named)'
        INTO value FROM unnest(columns) name;
    IF value IS NULL THEN
        RAISE invalid_parameter_value USING MESSAGE = 'needletail: name the columns to mirror';
    END IF;

    PERFORM needletail.unmirror(source);
    -- Another trigger may have changed the row again, so the function reads it anew. This
    -- transaction has written the key, so an older row with it is only in an old snapshot.
    EXECUTE format(
        'CREATE FUNCTION %s() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER '
            'SET search_path = pg_catalog, pg_temp SET row_security = off '
            'SET timezone = UTC SET bytea_output = hex SET extra_float_digits = 1 AS %L',
        handler,
        format($body$
            BEGIN
                PERFORM needletail.check_source(TG_RELID, %1$L);
                IF TG_OP = 'TRUNCATE' THEN
                    PERFORM needletail.check_isolation('TRUNCATE of a mirrored table');
                    PERFORM needletail.delete(%2$s) FROM %1$s present;
                    RETURN NULL;
                END IF;
                IF TG_OP <> 'INSERT' AND (%3$s) IS DISTINCT FROM (%4$s) THEN
                    PERFORM FROM %1$s present
                        WHERE %8$s %11$s %9$s AND age(present.xmin) <= 0 AND (%2$s) = (%3$s);
                    IF NOT FOUND THEN PERFORM needletail.delete(%3$s); END IF;
                ELSIF TG_OP = 'UPDATE' AND %6$s::text = %7$s::text THEN
                    RETURN NULL;
                END IF;
                PERFORM needletail.put(%2$s, %5$s) FROM %1$s present
                    WHERE %8$s %11$s %10$s AND age(present.xmin) <= 0;
                RETURN NULL;
            END $body$,
            source, format(topic, 'present'), format(topic, 'OLD'), format(topic, 'NEW'),
            format(value, 'present'), format(value, 'OLD'), format(value, 'NEW'),
            format(key, 'present'), format(key, 'OLD'), format(key, 'NEW'), equals));
    EXECUTE format(
        'REVOKE ALL ON FUNCTION %2$s FROM PUBLIC;'
        'CREATE TRIGGER needletail_mirror AFTER INSERT OR UPDATE OR DELETE ON %1$s '
            'FOR EACH ROW EXECUTE FUNCTION %2$s();'
        'CREATE TRIGGER needletail_mirror_truncate BEFORE TRUNCATE ON %1$s EXECUTE FUNCTION %2$s()',
        source, handler);
    EXECUTE format(
        'SELECT count(needletail.put(%s, %s)) FROM %s present',
        format(topic, 'present'), format(value, 'present'), source);
END $$;

-- What the node calls ----------------------------------------------------------------------------
-- The outbox swings between empty and huge, so its statistics mislead the planner.

-- Removes the calls that the reader has finished, keeps its lease, and numbers the next calls.
-- The result is one short row: a reader that freezes while it receives must hold no lock.
CREATE FUNCTION needletail.outbox_advance(
    reader_name text, lease_ms integer, calls_max integer, retries boolean,
    finished bigint[], failures jsonb, delayed jsonb,
    OUT lease_left_ms bigint, OUT ready integer, OUT is_behind boolean, OUT oldest_ms bigint,
    OUT has_failed boolean
) LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
DECLARE
    lease needletail.outbox_lease;
    wanted interval := lease_ms * interval '1 ms';
    must_last boolean := false;
    base bigint;
    added integer := 0;
BEGIN
    LOCK TABLE needletail.outbox_lease IN EXCLUSIVE MODE;
    IF failures <> '{}' THEN
        INSERT INTO needletail.failed (id, called_at, verb, topic, value, reason)
            SELECT id, called_at, verb, topic, outbox.value, failure.value
            FROM jsonb_each_text(failures) failure
            JOIN needletail.outbox ON number = failure.key::bigint
            ON CONFLICT DO NOTHING;
    END IF;
    DELETE FROM needletail.outbox WHERE number = ANY (finished);

    SELECT * INTO STRICT lease FROM needletail.outbox_lease;
    IF lease.reader = reader_name OR (lease.ends_at < clock_timestamp() AND lease_ms > 0) THEN
        retries := retries OR lease.reader <> reader_name;
        IF lease_ms = 0 OR lease.ends_at < clock_timestamp() + wanted * 0.8 THEN
            UPDATE needletail.outbox_lease
                SET reader = CASE WHEN lease_ms > 0 THEN reader_name ELSE '' END,
                    ends_at = clock_timestamp() + wanted
                RETURNING * INTO lease;
            must_last := true;
        END IF;
    END IF;

    lease_left_ms := 0;
    ready := 0;
    IF lease.reader = reader_name THEN
        lease_left_ms := greatest(0, 1000 * extract(epoch FROM lease.ends_at - clock_timestamp()));
        INSERT INTO needletail.outbox_delayed
            SELECT jsonb_array_elements_text(delayed) ON CONFLICT DO NOTHING;
        IF retries THEN DELETE FROM needletail.outbox_delayed; END IF;
        SELECT count(*), must_last OR count(*) FILTER (WHERE verb = 'append') > 0
            INTO ready, must_last FROM needletail.outbox_ready(calls_max);
        IF ready < calls_max AND EXISTS (SELECT FROM needletail.outbox WHERE number = 0) THEN
            -- The clock keeps the numbers rising when the database is restored from a backup.
            base := greatest(
                nextval('needletail.outbox_numbers'), 1e6 * extract(epoch FROM clock_timestamp()));
            PERFORM setval('needletail.outbox_numbers', base + calls_max);
            WITH numbered AS (
                UPDATE needletail.outbox SET number = base + place
                FROM (
                    SELECT ctid AS address, row_number() OVER (ORDER BY id) AS place
                    FROM needletail.outbox WHERE number = 0 ORDER BY id LIMIT calls_max - ready
                ) next
                WHERE ctid = address RETURNING verb
            )
            SELECT count(*), must_last OR count(*) FILTER (WHERE verb = 'append') > 0
                INTO added, must_last FROM numbered;
        END IF;
    END IF;
    ready := ready + added;
    is_behind := ready = calls_max;

    -- A crash must not take back a lease or the number of an append. All else may be repeated.
    IF NOT must_last THEN
        SET LOCAL synchronous_commit = off;
    ELSIF current_setting('synchronous_commit') = 'off' THEN
        SET LOCAL synchronous_commit = on;
    END IF;
    oldest_ms := greatest(0, 1000 * extract(epoch FROM clock_timestamp() - least(
        (SELECT called_at FROM needletail.outbox WHERE number = 0 ORDER BY id LIMIT 1),
        (SELECT called_at FROM needletail.outbox WHERE number > 0 ORDER BY number LIMIT 1))));
    has_failed := EXISTS (SELECT FROM needletail.failed);
END $$;

CREATE FUNCTION needletail.outbox_ready(calls_max integer) RETURNS SETOF needletail.outbox
LANGUAGE sql STABLE AS $$
    SELECT * FROM needletail.outbox
    WHERE number > 0
        AND NOT EXISTS (SELECT FROM needletail.outbox_delayed WHERE topic = outbox.topic)
    ORDER BY number LIMIT calls_max
$$;

-- The next calls: as many as fit `bytes_max`, and at least one. A value that is too long stays here.
CREATE FUNCTION needletail.outbox_read(calls_max integer, bytes_max integer, value_bytes_max bigint)
RETURNS TABLE (number bigint, verb text, topic text, value text, ttl_ms bigint, keep integer)
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
BEGIN
    RETURN QUERY
    SELECT call.number, call.verb, call.topic,
        CASE WHEN octet_length(call.value) <= value_bytes_max THEN call.value END,
        CASE WHEN expires_at IS NOT NULL
            THEN greatest(1, 1000 * extract(epoch FROM expires_at - now()))::bigint END,
        call.keep
    FROM (
        SELECT ready.*, row_number() OVER earlier AS place,
            sum(coalesce(octet_length(ready.value), 0)) OVER earlier AS bytes
        FROM needletail.outbox_ready(calls_max) ready
        WINDOW earlier AS (ORDER BY ready.number ROWS UNBOUNDED PRECEDING)
    ) call
    WHERE place = 1 OR bytes <= bytes_max ORDER BY call.number;
END $$;

REVOKE ALL ON FUNCTION
    needletail.check_topic, needletail.enqueue, needletail.put, needletail.delete,
    needletail.append, needletail.publish, needletail.check_isolation, needletail.check_source,
    needletail.mirror, needletail.unmirror, needletail.outbox_advance, needletail.outbox_ready,
    needletail.outbox_read
    FROM PUBLIC;

INSERT INTO needletail.outbox_migrations (version) VALUES (1);
