-- An append with `hooks => false` stores an entry that no hook sends.

SET LOCAL search_path = pg_catalog, pg_temp;

-- The reader takes this lock before it touches the other tables, so it can't deadlock with us.
LOCK TABLE needletail.outbox_lease IN EXCLUSIVE MODE;
-- The application's calls queue behind whoever waits for the outbox's lock.
SET LOCAL lock_timeout = '2s';

ALTER TABLE needletail.outbox ADD hooks boolean NOT NULL DEFAULT true;
ALTER TABLE needletail.failed ADD hooks boolean;

-- These get other signatures. They stay until their successors have their grants.
-- Version 4 may have left a `former_append`, so this one gets another name.
ALTER FUNCTION needletail.enqueue RENAME TO former_enqueue;
ALTER FUNCTION needletail.append RENAME TO former_append_4;
ALTER FUNCTION needletail.outbox_read RENAME TO former_outbox_read;

-- What applications call -------------------------------------------------------------------------

-- It has its caller's rights and search_path, so it works only inside this schema's functions.
CREATE FUNCTION needletail.enqueue(
    verb text, topic text, value jsonb, ttl interval, keep integer,
    entry_id text DEFAULT NULL, quiet boolean DEFAULT false, hooks boolean DEFAULT true
) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    PERFORM needletail.check_topic(topic);
    IF value IS NULL AND verb NOT IN ('delete', 'withdraw') THEN
        RAISE null_value_not_allowed USING
            MESSAGE = 'needletail: the value is NULL', HINT = 'JSON''s null is ''null''::jsonb.';
    END IF;
    IF ttl <= interval '0' OR ttl > interval '100 years' OR keep < 0 THEN
        RAISE invalid_parameter_value USING
            MESSAGE = 'needletail: ttl is above 0 and at most 100 years, and keep is 0 or more';
    END IF;
    IF entry_id IS NULL AND verb = 'withdraw' THEN
        RAISE null_value_not_allowed USING MESSAGE = 'needletail: the id is NULL';
    END IF;
    IF octet_length(convert_to(entry_id, 'UTF8')) NOT BETWEEN 1 AND 128 THEN
        RAISE invalid_parameter_value USING MESSAGE = 'needletail: an id has 1 to 128 bytes';
    END IF;
    -- The node reads UTF-8, and one value that has no such form would fail the read of all others.
    INSERT INTO needletail.outbox (verb, topic, value, expires_at, keep, entry_id, quiet, hooks)
    VALUES (
        verb, topic, convert_from(convert_to(value::text, 'UTF8'), 'UTF8'),
        clock_timestamp() + ttl, keep, entry_id, coalesce(quiet, false), coalesce(hooks, true));
    IF coalesce(nullif(current_setting('needletail.notify', true), ''), 'on')::boolean THEN
        NOTIFY needletail_outbox;
    END IF;
END $$;

CREATE FUNCTION needletail.append(
    topic text, value jsonb, keep integer DEFAULT NULL, id text DEFAULT NULL,
    quiet boolean DEFAULT false, hooks boolean DEFAULT true
) RETURNS void LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
AS $$ BEGIN PERFORM needletail.enqueue('append', topic, value, NULL, keep, id, quiet, hooks); END $$;

-- What the node calls ----------------------------------------------------------------------------

-- Removes the calls that the reader has finished, keeps its lease, and numbers the next calls.
-- The result is one short row: a reader that freezes while it receives must hold no lock.
CREATE OR REPLACE FUNCTION needletail.outbox_advance(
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
        INSERT INTO needletail.failed
            (id, called_at, verb, topic, value, reason, expires_at, keep, entry_id, quiet, hooks)
            SELECT id, called_at, verb, topic, outbox.value, failure.value,
                expires_at, keep, entry_id, quiet, hooks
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
        SELECT count(*), must_last OR count(*) FILTER (WHERE verb IN ('append', 'withdraw')) > 0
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
            SELECT count(*), must_last OR count(*) FILTER (WHERE verb IN ('append', 'withdraw')) > 0
                INTO added, must_last FROM numbered;
        END IF;
    END IF;
    ready := ready + added;
    is_behind := ready = calls_max;

    -- A crash must not take back a lease or the number of a call on a log. All else may be repeated.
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

-- The next calls: as many as fit `bytes_max`, and at least one. A value that is too long stays here.
-- An older node would ignore `hooks`. It refuses rows with more columns than it knows.
CREATE FUNCTION needletail.outbox_read(calls_max integer, bytes_max integer, value_bytes_max bigint)
RETURNS TABLE (
    number bigint, verb text, topic text, value text, ttl_ms bigint, keep integer, entry_id text,
    quiet boolean, hooks boolean
) LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
BEGIN
    RETURN QUERY
    SELECT call.number, call.verb, call.topic,
        CASE WHEN octet_length(call.value) <= value_bytes_max THEN call.value END,
        CASE WHEN expires_at IS NOT NULL
            THEN greatest(1, 1000 * extract(epoch FROM expires_at - now()))::bigint END,
        call.keep, call.entry_id, call.quiet, call.hooks
    FROM (
        SELECT ready.*, row_number() OVER earlier AS place,
            sum(coalesce(octet_length(ready.value), 0)) OVER earlier AS bytes
        FROM needletail.outbox_ready(calls_max) ready
        WINDOW earlier AS (ORDER BY ready.number ROWS UNBOUNDED PRECEDING)
    ) call
    WHERE place = 1 OR bytes <= bytes_max ORDER BY call.number;
END $$;

-- The upgrade ------------------------------------------------------------------------------------

-- Each new function gets the owner and the grants of its model, and none from default privileges.
DO $$
DECLARE
    successor regproc;
    model pg_proc;
    caller text;
    is_grantable boolean;
    pair regproc[];
BEGIN
    FOREACH pair SLICE 1 IN ARRAY '{
        {needletail.enqueue, needletail.former_enqueue},
        {needletail.append, needletail.former_append_4},
        {needletail.outbox_read, needletail.former_outbox_read}}'::regproc[]
    LOOP
        successor := pair[1];
        SELECT * INTO STRICT model FROM pg_proc WHERE oid = pair[2];
        EXECUTE format('ALTER FUNCTION %s OWNER TO %s', successor, model.proowner::regrole);
        FOR caller IN
            SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END
            FROM pg_proc, aclexplode(coalesce(proacl, acldefault('f', proowner)))
            WHERE oid = successor
        LOOP
            EXECUTE format('REVOKE ALL ON FUNCTION %s FROM %s', successor, caller);
        END LOOP;
        FOR caller, is_grantable IN
            SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END, acl.is_grantable
            FROM aclexplode(coalesce(model.proacl, acldefault('f', model.proowner))) acl
        LOOP
            EXECUTE format(
                'GRANT EXECUTE ON FUNCTION %s TO %s %s',
                successor, caller, CASE WHEN is_grantable THEN 'WITH GRANT OPTION' END);
        END LOOP;
    END LOOP;
END $$;

DROP FUNCTION needletail.former_enqueue, needletail.former_outbox_read;

-- An application's view, rule or BEGIN ATOMIC function may depend on it, and then goes on using it.
DO $$ BEGIN
    DROP FUNCTION needletail.former_append_4;
EXCEPTION WHEN dependent_objects_still_exist THEN
    NULL;
END $$;

RESET search_path;
RESET lock_timeout;

INSERT INTO needletail.outbox_migrations (version) VALUES (5);
