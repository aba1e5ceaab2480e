-- The node serves /needletail-inbox.js, so no table can have that name.

CREATE OR REPLACE FUNCTION needletail.check_topic(topic text) RETURNS void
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
        robots.txt, needletail-inbox.js}')
    THEN
        RAISE invalid_parameter_value USING
            MESSAGE = format('needletail: the node uses the name %L itself', name);
    END IF;
END $$;

INSERT INTO needletail.outbox_migrations (version) VALUES (6);
