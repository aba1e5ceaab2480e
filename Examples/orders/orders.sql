CREATE TABLE orders (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    customer_id bigint NOT NULL,
    item text NOT NULL,
    state text NOT NULL DEFAULT 'new',
    -- A token opens keys by prefix, so the key begins with the customer's id.
    live_key text GENERATED ALWAYS AS (customer_id::text || '/' || id::text) STORED NOT NULL UNIQUE
);
SELECT needletail.mirror('orders', 'orders', 'live_key', '{id, item, state}');
INSERT INTO orders (customer_id, item) VALUES (1, 'tea'), (2, 'coffee');
