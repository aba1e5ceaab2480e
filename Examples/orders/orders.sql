-- A table whose rows index.html shows live. The column `customer` is not mirrored.
CREATE TABLE orders (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    customer text NOT NULL,
    item text NOT NULL,
    state text NOT NULL DEFAULT 'new'
);
SELECT needletail.mirror('orders', 'orders', 'id', '{item, state}');
INSERT INTO orders (customer, item) VALUES ('alice', 'tea'), ('bob', 'coffee');
