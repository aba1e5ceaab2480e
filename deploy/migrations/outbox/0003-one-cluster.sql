-- The outbox belongs to the first cluster that reads it. A single node counts as a cluster.
-- `needletail migrate` empties the column to hand the outbox over.

ALTER TABLE needletail.outbox_lease ADD cluster_id text NOT NULL DEFAULT '';

-- Calls `outbox_advance` for the cluster that owns the outbox. Any other gets no row.
CREATE FUNCTION needletail.outbox_advance_for(
    reader_cluster text, reader_name text, lease_ms integer, calls_max integer, retries boolean,
    finished bigint[], failures jsonb, delayed jsonb
) RETURNS TABLE (
    lease_left_ms bigint, ready integer, is_behind boolean, oldest_ms bigint, has_failed boolean
) LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    owner_id text;
BEGIN
    LOCK TABLE needletail.outbox_lease IN EXCLUSIVE MODE;
    SELECT cluster_id INTO STRICT owner_id FROM needletail.outbox_lease;
    IF owner_id NOT IN ('', reader_cluster) THEN RETURN; END IF;
    SELECT * INTO lease_left_ms, ready, is_behind, oldest_ms, has_failed
        FROM needletail.outbox_advance(
            reader_name, lease_ms, calls_max, retries, finished, failures, delayed);
    IF owner_id = '' AND lease_left_ms > 0 THEN
        UPDATE needletail.outbox_lease SET cluster_id = reader_cluster;
    END IF;
    RETURN NEXT;
END $$;

REVOKE ALL ON FUNCTION needletail.outbox_advance_for FROM PUBLIC;

INSERT INTO needletail.outbox_migrations (version) VALUES (3);
