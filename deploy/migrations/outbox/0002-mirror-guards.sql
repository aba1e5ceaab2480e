-- A change of a mirrored table either fails itself, or leaves the table writable.
--
-- Each mirror gets a guard: a trigger that never fires, and that names the mirrored columns.
-- PostgreSQL refuses to drop these columns or to change their types. After a rename, and in a dump,
-- the guard's definition has the new names. What PostgreSQL can't refuse stops the mirror.

-- PostgreSQL's refusal quotes this name, so it is the hint.
CREATE FUNCTION needletail.guard_name() RETURNS text LANGUAGE sql IMMUTABLE
AS $$ SELECT 'call needletail.unmirror first, and needletail.mirror after' $$;

-- The guard's CREATE TRIGGER, or NULL. A query of pg_trigger would not do: under REPEATABLE READ it
-- misses the migration that the writer has just waited for.
CREATE FUNCTION needletail.guard_definition(source regclass) RETURNS text LANGUAGE plpgsql AS $$
BEGIN
    RETURN pg_get_triggerdef((pg_get_object_address(
        'trigger', parse_ident(source::text) || needletail.guard_name(), '{}')).objid);
EXCEPTION WHEN undefined_object OR insufficient_privilege THEN
    RETURN NULL;
END $$;

-- Whether the table's owner has the caller's rights. The caller holds a lock on the table.
--
-- An old snapshot shows a former owner. But the row that names that owner then has a committed
-- transaction in its xmax. Many migrations replace the row in pg_class, and only a change of owner
-- replaces the one in pg_shdepend. The first superuser has none there, so the table's type stands in.
CREATE FUNCTION needletail.trusts_owner(source regclass) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    replacer xid;
BEGIN
    SELECT xmax INTO replacer FROM pg_class
        WHERE oid = source AND pg_has_role(relowner, current_user, 'MEMBER');
    IF NOT FOUND THEN RETURN false; END IF;
    IF replacer = 0 THEN RETURN true; END IF;

    SELECT pg_shdepend.xmax INTO replacer FROM pg_shdepend JOIN pg_database ON pg_database.oid = dbid
        WHERE datname = current_database() AND classid = 'pg_class'::regclass AND objid = source
            AND deptype = 'o';
    IF NOT FOUND THEN
        SELECT xmax INTO replacer FROM pg_type WHERE oid = (SELECT reltype FROM pg_class WHERE oid = source);
    END IF;
    IF replacer = 0 THEN RETURN true; END IF;
    -- The ages widen the id to 64 bits.
    RETURN txid_status(txid_current() + age(pg_current_xact_id()::xid) - age(replacer))
        IS DISTINCT FROM 'committed';
END $$;

-- A table's owner chooses its types, and their casts run with the rights of whoever mirrors it.
CREATE OR REPLACE FUNCTION needletail.check_source(source regclass, name text) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF source IS DISTINCT FROM to_regclass(name) THEN
        RAISE insufficient_privilege USING
            MESSAGE = format('needletail: this trigger mirrors %s, not %s', name, source),
            HINT = 'After a rename, call needletail.mirror again.';
    END IF;
    IF NOT needletail.trusts_owner(source) THEN
        RAISE insufficient_privilege USING
            MESSAGE = format('needletail: %I may not mirror %s', current_user, source),
            HINT = 'Call needletail.mirror as the table''s owner: grant it the functions, and SET '
                'ROLE. If the owner has changed, call needletail.unmirror first.';
    END IF;
END $$;

-- Whether the role may call all that a trigger function calls.
CREATE FUNCTION needletail.has_grants(caller name) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    needed regproc;
BEGIN
    FOREACH needed IN ARRAY '{needletail.put, needletail.delete, needletail.check_isolation,
        needletail.guard_name, needletail.guard_definition, needletail.trusts_owner, needletail.has_grants,
        needletail.stop_cause, needletail.report_mirror, needletail.mirror_query}'::regproc[]
    LOOP
        IF NOT has_function_privilege(caller, needed, 'EXECUTE') THEN RETURN false; END IF;
    END LOOP;
    RETURN has_schema_privilege(caller, 'needletail', 'USAGE');
END $$;

-- Why the caller must not run the mirror's queries, or NULL. check_source says why the owner matters.
CREATE FUNCTION needletail.stop_cause(source regclass, guard text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    key_schema regnamespace := to_regnamespace(
        substring(guard FROM 'OPERATOR[(]((?:"[^"]*")+|[a-z0-9_]+)[.]=[)]'));
BEGIN
    IF NOT needletail.trusts_owner(source) OR NOT has_table_privilege(source, 'SELECT') THEN
        RETURN format('%I no longer owns the table, or may not read it', current_user);
    ELSIF row_security_active(source) THEN
        RETURN 'row security is forced on its owner';
    ELSIF guard IS NULL THEN
        RETURN 'a mirrored column was dropped, or its schema is closed to its owner';
    ELSIF NOT has_schema_privilege(key_schema, 'USAGE') THEN
        RETURN format('its key needs the schema %s, which is closed to its owner', key_schema);
    END IF;
    RETURN NULL;
END $$;

-- Makes it a problem of the node. Writers must not conflict here, so each report has an id of its
-- own, and a SERIALIZABLE transaction does not look for earlier ones. No call has a negative id.
CREATE FUNCTION needletail.report_mirror(target text, message text) RETURNS void
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    mark text := 'needletail.reported_' || md5(message);
BEGIN
    IF current_setting(mark, true) = 'on' THEN RETURN; END IF;
    PERFORM set_config(mark, 'on', true);
    IF current_setting('transaction_isolation') <> 'serializable' THEN
        PERFORM FROM needletail.failed WHERE id < 0 AND reason = message LIMIT 1;
        IF FOUND THEN RETURN; END IF;
    END IF;
    RAISE WARNING 'needletail: %', message;
    INSERT INTO needletail.failed (id, called_at, verb, topic, reason)
        VALUES (-nextval('needletail.outbox_id_seq'), clock_timestamp(), 'mirror', target || '/*', message);
END $$;

-- The guard's one argument.
CREATE FUNCTION needletail.guard_target(arguments bytea) RETURNS text LANGUAGE sql STABLE
AS $$ SELECT convert_from(btrim(arguments, decode('00', 'hex')), getdatabaseencoding()) $$;

-- A mirror without the grants can't report itself. So the node looks for those whenever it renews
-- its lease, about once a second. It also removes repeated reports.
CREATE FUNCTION needletail.inspect_mirrors() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp SET client_min_messages = error AS $$
DECLARE
    guard record;
BEGIN
    FOR guard IN
        SELECT tgrelid::regclass AS source, tgargs, pg_get_userbyid(proowner) AS owner
        FROM pg_trigger JOIN pg_proc ON pg_proc.oid = tgfoid JOIN pg_class ON pg_class.oid = tgrelid
        WHERE tgname = needletail.guard_name()::name AND tgnargs = 1 AND relpersistence <> 't'
    LOOP
        CONTINUE WHEN needletail.has_grants(guard.owner);
        PERFORM needletail.report_mirror(needletail.guard_target(guard.tgargs), format(
            'The mirror of %s has stopped: %I lacks the grants on the schema needletail. '
                'Repeat them, delete its records, and call needletail.mirror again.',
            guard.source, guard.owner));
    END LOOP;
    DELETE FROM needletail.failed WHERE id = ANY (ARRAY(
        SELECT id FROM needletail.failed
        WHERE id < 0 AND id NOT IN (SELECT max(id) FROM needletail.failed WHERE id < 0 GROUP BY reason)
        FOR UPDATE SKIP LOCKED));
    RETURN NULL;
END $$;

-- The query that mirrors one operation, without its first SELECT. `fields` are the JSON names of the
-- guard's columns. `old_row` and `new_row` are what the query calls the trigger's rows.
CREATE FUNCTION needletail.mirror_query(
    source regclass, target text, fields text[], operation text,
    old_row text DEFAULT 'OLD', new_row text DEFAULT 'NEW'
) RETURNS text LANGUAGE plpgsql SET quote_all_identifiers = on AS $$
DECLARE
    -- ... UPDATE OF "a", "b" ON "s"."t" ... WHEN ((false AND ("old"."key" = "new"."key"))) ...
    guard text := needletail.guard_definition(source);
    identifier constant text := '(?:"[^"]*")+';
    names text[] := ARRAY(SELECT (regexp_matches(guard, identifier, 'g'))[1]);
    columns text[] := names[2 : cardinality(fields) + 1];
    -- The columns are followed by the schema, the table and "old".
    key text := names[cardinality(fields) + 5];
    equals text := coalesce(substring(guard FROM 'OPERATOR[(]' || identifier || '[.]=[)]'), '=');

    topic constant text := '(%L || (to_jsonb(%s.%s) #>> ''{}''))';
    present_topic text := format(topic, target || '/', 'present', key);
    old_topic text := format(topic, target || '/', old_row, key);
    new_topic text := format(topic, target || '/', new_row, key);
    -- Another trigger may have changed the row again, so the query reads it anew. This transaction
    -- has written the key, so an older row with it is only in an old snapshot.
    is_written constant text := 'present.%1$s %2$s %3$s.%1$s AND age(present.xmin) <= 0';
    all_rows text := format('FROM ONLY %s present WHERE present.%s IS DISTINCT FROM NULL', source, key);
    present_values text;
    old_values text;
    new_values text;
    put_all text;
    put_new text;
    delete_old text;
BEGIN
    SELECT string_agg(format('present.%s AS %I', name, field), ', '),
        string_agg(old_row || '.' || name, ', '), string_agg(new_row || '.' || name, ', ')
        INTO present_values, old_values, new_values FROM unnest(columns, fields) pair(name, field);
    put_all := format(
        'needletail.put(%s, (SELECT to_jsonb(named.*) FROM (SELECT %s) named)) %s',
        present_topic, present_values, all_rows);
    put_new := put_all || ' AND ' || format(is_written, key, equals, new_row);
    delete_old := format(
        'needletail.delete(%1$s) WHERE %1$s <> coalesce(%2$s, '''') '
            'AND NOT EXISTS (SELECT %3$s AND %4$s AND %5$s = %1$s)',
        old_topic, new_topic, all_rows, format(is_written, key, equals, old_row), present_topic);
    RETURN CASE operation
        WHEN 'TOPICS' THEN present_topic || ' ' || all_rows
        WHEN 'COPY' THEN put_all
        WHEN 'INSERT' THEN put_new
        WHEN 'DELETE' THEN delete_old
        WHEN 'UPDATE' THEN format(
            '%s UNION ALL SELECT %s AND to_jsonb(ROW(%s, %s))::text <> to_jsonb(ROW(%s, %s))::text',
            delete_old, put_new, old_topic, old_values, new_topic, new_values)
        WHEN 'TRUNCATE' THEN format('needletail.delete(%s) %s', present_topic, all_rows)
    END;
END $$;

-- Creates the guard, and writes the trigger function `handler`, which keeps its owner. It reads no
-- row, so it runs no code of the table's owner.
CREATE FUNCTION needletail.guard_mirror(
    source regclass, target text, key_column text, columns text[], handler regproc
) RETURNS void LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    equals text;
    body text;
BEGIN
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
    EXECUTE format(
        'CREATE TRIGGER %1$I AFTER UPDATE OF %2$s ON %3$s FOR EACH ROW '
            'WHEN (false AND OLD.%4$I %5$s NEW.%4$I) EXECUTE FUNCTION %6$s(%7$L)',
        needletail.guard_name(), (SELECT string_agg(quote_ident(name), ', ') FROM unnest(columns) name),
        source, key_column, equals, handler, target);

    body := format($body$
        DECLARE
            has_grants boolean;
            guard text;
            cause text;
        BEGIN
            -- This block must not write, or each row would take a transaction id.
            BEGIN
                has_grants := needletail.has_grants(current_user);
            EXCEPTION WHEN insufficient_privilege OR invalid_schema_name OR undefined_function THEN
                has_grants := false;
            END;
            IF NOT has_grants THEN
                RAISE WARNING 'needletail: this change of %% is not mirrored', TG_RELID::regclass
                    USING HINT = 'Repeat needletail migrate, the grants and needletail.mirror.';
                RETURN NULL;
            END IF;
            guard := needletail.guard_definition(TG_RELID);
            cause := needletail.stop_cause(TG_RELID, guard);
            IF cause IS NOT NULL THEN
                PERFORM needletail.report_mirror(%1$L, format(
                    'The mirror of %%s has stopped: %%s. Call needletail.unmirror, delete its records, '
                        'and call needletail.mirror again.', TG_RELID::regclass, cause));
                RETURN NULL;
            END IF;
            IF TG_OP = 'TRUNCATE' THEN
                PERFORM needletail.check_isolation('TRUNCATE of a mirrored table');
            END IF;
            -- PostgreSQL keeps the plans of the written queries, but their names may be out of date.
            IF TG_OP = 'TRUNCATE' OR guard <> %3$L THEN
                EXECUTE 'SELECT ' || needletail.mirror_query(TG_RELID, %1$L, %2$L, TG_OP, '$1', '$2')
                    USING OLD, NEW;
            ELSIF TG_OP = 'INSERT' THEN
                PERFORM %4$s;
            ELSIF TG_OP = 'UPDATE' THEN
                PERFORM %5$s;
            ELSE
                PERFORM %6$s;
            END IF;
            RETURN NULL;
        END $body$,
        target, columns, needletail.guard_definition(source),
        needletail.mirror_query(source, target, columns, 'INSERT'),
        needletail.mirror_query(source, target, columns, 'UPDATE'),
        needletail.mirror_query(source, target, columns, 'DELETE'));
    EXECUTE format(
        'CREATE OR REPLACE FUNCTION %s() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER '
            'SET search_path = pg_catalog, pg_temp SET row_security = off '
            'SET timezone = UTC SET bytea_output = hex SET extra_float_digits = 1 AS %L',
        handler, body);
END $$;

-- The records stay as they are. A setting keeps their topics until the transaction ends, so that
-- `mirror` can delete those whose rows have gone meanwhile.
CREATE OR REPLACE FUNCTION needletail.unmirror(source regclass) RETURNS void LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp SET row_security = off SET client_min_messages = warning
SET timezone = UTC SET bytea_output = hex SET extra_float_digits = 1 AS $$
DECLARE
    guard text := needletail.guard_definition(source);
    handler regprocedure;
    setting text;
    query text;
    topics text[];
BEGIN
    -- This query has no JSON, so the columns' numbers will do as its fields.
    SELECT 'needletail.unmirrored_' || md5(needletail.guard_target(tgargs)),
        needletail.mirror_query(source, needletail.guard_target(tgargs), tgattr::int2[]::text[], 'TOPICS')
        INTO setting, query FROM pg_trigger WHERE tgrelid = source AND tgname = needletail.guard_name();
    FOR handler IN
        SELECT DISTINCT tgfoid FROM pg_trigger
        WHERE tgrelid = source AND tgname IN ('needletail_mirror', 'needletail_mirror_truncate')
    LOOP
        EXECUTE format('DROP FUNCTION %s CASCADE', handler);
    END LOOP;
    -- The drop has locked the table.
    IF FOUND AND query IS NOT NULL AND needletail.stop_cause(source, guard) IS NULL THEN
        EXECUTE format('SELECT ARRAY(SELECT %s)', query) INTO topics;
        topics := topics || nullif(current_setting(setting, true), '')::text[];
        PERFORM set_config(setting, topics::text, true);
    END IF;
END $$;

-- Each table gets a trigger function that belongs to the caller. So the table's writers need no
-- grant, and no cast of the caller's runs with the rights of this schema's owner.
CREATE OR REPLACE FUNCTION needletail.mirror(source regclass, target text, key_column text, columns text[])
RETURNS void LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp SET row_security = off
SET timezone = UTC SET bytea_output = hex SET extra_float_digits = 1 AS $$
DECLARE
    fields text[] := ARRAY(SELECT DISTINCT unnest(columns));
    unmirrored text := 'needletail.unmirrored_' || md5(target);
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
    IF fields = '{}' OR array_position(fields, NULL) > 0 THEN
        RAISE invalid_parameter_value USING MESSAGE = 'needletail: name the columns to mirror';
    END IF;

    PERFORM needletail.unmirror(source);
    EXECUTE format(
        'CREATE FUNCTION %2$s() RETURNS trigger LANGUAGE plpgsql AS ''BEGIN END'';'
        'REVOKE ALL ON FUNCTION %2$s FROM PUBLIC;'
        'CREATE TRIGGER needletail_mirror AFTER INSERT OR UPDATE OR DELETE ON %1$s '
            'FOR EACH ROW EXECUTE FUNCTION %2$s();'
        'CREATE TRIGGER needletail_mirror_truncate BEFORE TRUNCATE ON %1$s EXECUTE FUNCTION %2$s()',
        source, handler);
    PERFORM needletail.guard_mirror(source, target, key_column, fields, handler::regproc);
    EXECUTE format(
        'SELECT count(needletail.delete(topic)) FROM (SELECT unnest($1) EXCEPT SELECT %s) gone(topic)',
        needletail.mirror_query(source, target, fields, 'TOPICS'))
        USING nullif(current_setting(unmirrored, true), '')::text[];
    PERFORM set_config(unmirrored, '', true);
    EXECUTE format(
        'SELECT count(call) FROM (SELECT %s) calls(call)',
        needletail.mirror_query(source, target, fields, 'COPY'));
END $$;

-- The upgrade ------------------------------------------------------------------------------------

SET LOCAL search_path = pg_catalog, pg_temp;
-- A table's writers queue behind whoever waits for its lock.
SET LOCAL lock_timeout = '2s';

-- The new functions get the owner and the grants of `mirror`.
DO $$
DECLARE
    model pg_proc;
    name text;
    caller text;
BEGIN
    SELECT * INTO model FROM pg_proc WHERE oid = 'needletail.mirror'::regproc;
    FOREACH name IN ARRAY
        '{guard_name, guard_definition, guard_target, trusts_owner, has_grants, stop_cause,
        report_mirror, inspect_mirrors, mirror_query, guard_mirror}'::text[]
    LOOP
        EXECUTE format('ALTER FUNCTION needletail.%I OWNER TO %s', name, model.proowner::regrole);
        EXECUTE format('REVOKE ALL ON FUNCTION needletail.%I FROM PUBLIC', name);
        FOR caller IN
            SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END
            FROM aclexplode(coalesce(model.proacl, acldefault('f', model.proowner)))
        LOOP
            EXECUTE format('GRANT EXECUTE ON FUNCTION needletail.%I TO %s', name, caller);
        END LOOP;
    END LOOP;
END $$;

-- Whoever may call check_source needs it. It only reads the catalog, with its caller's rights.
GRANT EXECUTE ON FUNCTION needletail.trusts_owner TO PUBLIC;

CREATE TRIGGER inspect_mirrors AFTER UPDATE ON needletail.outbox_lease
    EXECUTE FUNCTION needletail.inspect_mirrors();

RESET search_path;
RESET lock_timeout;

INSERT INTO needletail.outbox_migrations (version) VALUES (2);
