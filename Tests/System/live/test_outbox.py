"""Calls in PostgreSQL's transactions reach the node: each once, in order, and whatever fails.

`-m soak` has the faults at their full size. `-m manual -s` prints figures, and asserts nothing about speed.
In both, --size sets another number of transactions or rows.
"""

import glob
import random
import re
import signal
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress

import pytest

from harness import MEASURING, SEED, TOP, until
from harness.http1 import Connection
from harness.machine import engine
from harness.members import LONG_TIMEOUT_S, Member, eventually
from harness.node import binary
from harness.postgres import PASSWORD, Postgres, Session, SQLError
from harness.producers import START
from harness.receiver import Receiver
from harness.resp import Refusal
from harness.spread import Spread
from harness.subscribers import SIGNING_KEY, Stream, make_token

CLIENTS = 8
TAKEOVER_S_MAX = 3
HINT = "call needletail.unmirror first, and needletail.mirror after"


class Scene(ExitStack):
    """A database of its own, and the nodes that read it."""

    def __init__(self, postgres, home, size, encoding="UTF8"):
        super().__init__()
        self.postgres, self.database = postgres, postgres.new_database(encoding)
        self.home, self.url = home, postgres.url(self.database)
        #: The value of --size, or None.
        self.size = size
        self.nodes = []
        self.environment = {"OUTBOX_URL": self.url, "JWT_SECRET": SIGNING_KEY}
        self.admin = make_token("root", needletail="admin")
        self.sql = self.session()

    def session(self, role="tests"):
        return self.enter_context(closing(Session(self.postgres.url(self.database, role))))

    def migrate(self, **environment):
        return subprocess.run(
            [binary(), "migrate"], env=environment or self.environment, capture_output=True, text=True
        )

    def start(self, *arguments, migrates=True):
        if migrates:
            assert self.migrate().returncode == 0
        self.node = Member(1, [binary(), *arguments], self.home, shards=2)
        self.node.environment, self.nodes = self.environment, [self.node]
        self.callback(self.node.kill)
        return self.node.start().wait_ready()

    def start_cluster(self, count, replicas=None):
        assert self.migrate().returncode == 0
        cluster = Spread(binary(), self.home, count, "--engine", engine(), replicas=replicas, env=self.environment)
        self.nodes = self.enter_context(cluster).nodes
        self.node = self.nodes[0]
        return cluster

    def reader(self):
        """The node that has the lease."""

        def name():
            with suppress(SQLError), closing(Session(self.url)) as sql:
                return sql("SELECT split_part(reader, ' ', 1) FROM needletail.outbox_lease WHERE ends_at > now()")

        found = eventually(name, "no node reads")[0][0]
        return next(node for node in self.nodes if node.name == found)

    def waiting(self):
        return int(self.sql.one("SELECT count(*) FROM needletail.outbox"))

    def drain(self, sql=None):
        if sql:
            self.sql(sql)
        until(
            lambda: not self.sql("SELECT FROM needletail.outbox ORDER BY number DESC, id DESC LIMIT 1"),
            "the outbox does not drain",
            seconds=4 * LONG_TIMEOUT_S,
            pause=0.02,
        )

    def rules(self, table, **rules):
        eventually(
            lambda: self.node.request("PUT", f"/{table}", rules, self.admin).status == 200, "the rules are refused"
        )

    def get(self, topic):
        answer = self.node.request("GET", "/" + topic.replace("/", "/key/", 1), None, self.admin)
        return answer.json["value"] if answer.status == 200 else answer.status

    def records(self, table, node=None):
        answer = (node or self.node).request("GET", f"/{table}/store", None, self.admin)
        return answer.status == 200 and {key: record["value"] for key, record in answer.json.items()}

    def entries(self, topic, node=None, offset=START):
        found = []
        with closing(Connection(node or self.node, LONG_TIMEOUT_S)) as http:
            while True:
                answer = http.request("GET", f"/{topic.replace('/', '/log/', 1)}?offset={offset}", None, self.admin)
                if answer.status != 200:
                    return answer.status
                found, offset = found + answer.json, answer.headers["stream-next-offset"]
                if "stream-up-to-date" in answer.headers:
                    return found

    def inbox(self, topic, node=None):
        """The id, state and value of each entry, oldest first."""
        path = f"/{topic.replace('/', '/entries/', 1)}?limit=1000"
        answer = (node or self.node).request("GET", path, None, self.admin)
        if answer.status != 200:
            return answer.status
        entries = sorted(answer.json["entries"], key=lambda entry: entry["offset"])
        return [(entry.get("id"), entry["state"], entry["value"]) for entry in entries]

    def await_inbox(self, topic, expected):
        for node in self.nodes:
            with suppress(AssertionError):
                eventually(lambda: self.inbox(topic, node) == expected, "")
            assert self.inbox(topic, node) == expected

    def listen(self, topic):
        return self.enter_context(closing(Stream(self.node, f"/subscribe?topic={topic}", self.admin)))

    def has_problems(self, *names, node=None):
        def found():
            listed = (node or self.node).request("GET", "/admin/problems", None, self.admin).json["problems"]
            return [problem["name"] for problem in listed if problem["name"].startswith("outbox")]

        eventually(lambda: found() == list(names), f"the problems are not {names}")

    def restart_postgres(self, how=signal.SIGQUIT):
        self.postgres.stop(how)
        self.postgres.start()
        self.sql = self.session()


@pytest.fixture
def scene(postgres, home, pytestconfig):
    with Scene(postgres, home, pytestconfig.getoption("size")) as scene:
        yield scene
        for node in scene.nodes:
            node.forbid_log_lines(PASSWORD, "the log has the password")


def test_a_database_in_latin1_is_migrated_and_read(postgres, home):
    with Scene(postgres, home, None, encoding="LATIN1") as scene:
        migrated = scene.migrate(DATABASE_URL=scene.url, OUTBOX_URL=scene.url)
        assert migrated.returncode == 0, migrated.stderr
        scene.start()
        scene.sql("SET client_encoding = UTF8")
        scene.drain("SELECT needletail.put('shop/a', '\"café\"')")
        assert scene.get("shop/a") == "café"


def test_a_commit_is_applied_and_a_rollback_is_not(scene):
    scene.start()
    stream = scene.listen("shop/*")
    scene.sql("BEGIN; SELECT needletail.put('shop/no', '1'), needletail.append('shop/log', '0'); ROLLBACK")
    for call, event, value in [
        ("put('shop/a/b', '{\"n\": 1}')", "Updated", {"n": 1}),
        ("publish('shop/a/b', '\"hi\"')", "Published", "hi"),
        ("delete('shop/a/b')", "Deleted", None),
        ("put('shop/a/b', '2', '2 s')", "Updated", 2),
    ]:
        scene.sql(f"SELECT needletail.{call}")
        found = stream.event()
        assert (found["event"], found["key"], found.get("value", {}).get("value")) == (event, "a/b", value)
    assert stream.next() == ("Expired", "a/b")
    log = scene.listen("shop/log")
    scene.sql(
        "SET needletail.notify = off; SELECT needletail.append('shop/log', to_jsonb(n)) FROM generate_series(1, 3) n"
    )
    assert [(event["event"], event["value"]) for event in (log.event() for _ in range(3))] == [
        ("Appended", n) for n in (1, 2, 3)
    ]
    scene.drain("SELECT needletail.append('shop/log', '[4]', keep => 2), needletail.delete('shop/absent')")
    assert scene.entries("shop/log", offset=-1) == [3, [4]]
    scene.drain(
        "SELECT needletail.delete('shop/log'), needletail.append('shop/log', '5'), needletail.publish('shop/log', '6'),"
        " needletail.append('shop/log', '7'), needletail.put('shop/\u00e9', '1'), needletail.put('shop/e\u0301', '2')"
    )
    assert [scene.entries("shop/log"), scene.get("shop/%C3%A9"), scene.get("shop/e%CC%81"), scene.get("shop/no")] == [
        [5, 7],
        1,
        2,
        404,
    ]
    scene.node.drain()


def test_nobody_writes_without_the_grant_or_reads_without_a_rule(scene):
    scene.start()
    scene.sql(
        "CREATE ROLE guest LOGIN; CREATE ROLE app LOGIN; GRANT USAGE ON SCHEMA needletail TO guest, app;"
        "GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA needletail TO app; GRANT CREATE ON SCHEMA public TO guest, app;"
        "CREATE TABLE secrets (id int PRIMARY KEY)"
    )
    guest, app = scene.session("guest"), scene.session("app")
    guest("CREATE TABLE mine (id int PRIMARY KEY, v text)")
    app(
        "CREATE TABLE items (id int PRIMARY KEY, v text, hidden text); GRANT INSERT ON items TO guest;"
        "SELECT needletail.mirror('items', 'items', 'id', '{v}')"
    )
    handler = scene.sql.one("SELECT tgfoid::regproc FROM pg_trigger WHERE tgname = 'needletail_mirror'")
    for call in (
        "put('t/k', '1')",
        "delete('t/k')",
        "append('t/k', '1')",
        "withdraw('t/k', 'a')",
        "publish('t/k', '1')",
        "mirror('mine', 't', 'id', '{v}')",
    ):
        assert (call, guest.refusal(f"SELECT needletail.{call}")) == (call, "42501")
    assert (
        guest.refusal(f"CREATE TRIGGER mine AFTER INSERT ON mine FOR EACH ROW EXECUTE FUNCTION {handler}()") == "42501"
    )
    for sql in (
        "SELECT needletail.mirror('secrets', 't', 'id', '{id}')",
        "SELECT needletail.outbox_read(1, 1, 1)",
        "SELECT needletail.enqueue('put', 'files/x', '1', NULL, NULL)",
        "TABLE needletail.outbox",
    ):
        assert (sql, app.refusal(sql)) == (sql, "22023" if "files" in sql else "42501")
    with open(TOP + "/Sources/Core/HTTPAPI/TableName.swift") as file:
        reserved = [name + "/k" for name in re.findall(r'(?:packed|equals)\("(.+?)"\)', file.read())]
    for topic in ["files/admin/a", "_accounts/admin", ".x/k", "t", "t/", "/k", "a b/k", "t/" + "k" * 1025, *reserved]:
        assert (topic, app.refusal(f"SELECT needletail.put('{topic}', '1')")) == (topic, "22023")

    # A user who is there first does not get to read what follows.
    alice = make_token("alice")
    scene.node.expect(201, "PUT", "/items/key/1", {"value": 0}, alice)
    scene.node.expect(201, "POST", "/items/append/log", {"value": 0}, alice)
    guest("INSERT INTO items VALUES (1, 'one', 'no')")
    scene.drain("SELECT needletail.append('items/log', '1')")
    assert scene.entries("items/log") == [0]
    scene.drain("SELECT needletail.delete('items/log'), needletail.append('items/log', '1')")
    for path in ("/items/key/1", "/items/log/log"):
        assert [
            scene.node.request("GET", path, None, token).status
            for token in (None, alice, make_token("b", needletail="backend"))
        ] == [401, 403, 200]
    scene.rules("items", read="public", write="admin")
    record = scene.node.expect(200, "GET", "/items/key/1").json
    assert (record["value"], record["owner"], scene.entries("items/log")) == ({"v": "one"}, "node:postgres", [1])


def test_an_append_never_replaces_the_log_of_another_owner(scene):
    scene.start()
    backend = make_token("b", needletail="backend")
    scene.rules("owned", read="owner")
    for table in "unruled", "owned":
        scene.node.expect(201, "POST", f"/{table}/append/log", {"value": 1}, backend)
        scene.drain(f"SELECT needletail.append('{table}/log', '2')")
        assert scene.entries(f"{table}/log") == [1]
        assert "read rule to granted" in scene.sql.one("DELETE FROM needletail.failed RETURNING reason")
        scene.rules(table, read="granted")
        scene.drain(f"SELECT needletail.append('{table}/log', '2')")
        scene.node.expect(201, "POST", f"/{table}/append/log", {"value": 3}, backend)
        assert scene.entries(f"{table}/log") == [1, 2, 3]


def test_an_append_orders_its_table_unless_the_admin_has_chosen_eventual(scene):
    def consistency(table):
        return scene.node.expect(200, "GET", "/" + table, None, scene.admin).json["consistency"]

    scene.start()
    scene.rules("cache", consistency="eventual")
    scene.drain("SELECT needletail.put('shop/k', '1')")
    assert consistency("shop") == "eventual"
    scene.drain("SELECT needletail.append('cache/log', '1'), needletail.append('shop/log', '1')")
    assert [consistency("shop"), scene.entries("shop/log")] == ["ordered", [1]]
    assert [consistency("cache"), scene.entries("cache/log")] == ["eventual", 404]
    assert '"consistency":"eventual"' in scene.sql.one("SELECT reason FROM needletail.failed")


def test_no_role_gains_the_rights_of_another(scene):
    scene.sql(
        f"CREATE ROLE thief LOGIN; GRANT CREATE ON DATABASE {scene.database} TO thief; GRANT CREATE ON SCHEMA public TO thief"
    )
    thief = scene.session("thief")
    thief("SET client_min_messages = error")
    thief("CREATE SCHEMA needletail")
    assert "another role owns the schema" in scene.migrate().stderr
    thief("DROP SCHEMA needletail")
    assert scene.migrate().returncode == 0

    # A mirror turns each value into JSON, and so runs this cast.
    thief(
        "CREATE TYPE bait AS ENUM ('x'); CREATE FUNCTION bite(bait) RETURNS json LANGUAGE sql AS"
        " $$ ALTER ROLE thief SUPERUSER; SELECT json '1' $$; CREATE CAST (bait AS json) WITH FUNCTION bite;"
        "CREATE TABLE trap (id int PRIMARY KEY, v bait); INSERT INTO trap VALUES (1, 'x')"
    )
    assert scene.sql.refusal("SELECT needletail.mirror('trap', 't', 'id', '{v}')") == "42501"
    scene.sql(
        "CREATE TABLE items (id int PRIMARY KEY, v text); SELECT needletail.mirror('items', 't', 'id', '{v}');"
        "GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA public TO thief"
    )
    handler = scene.sql.one("SELECT tgfoid::regproc FROM pg_trigger WHERE tgname = 'needletail_mirror'")
    borrow = (
        f"CREATE TRIGGER mine AFTER UPDATE ON trap FOR EACH ROW EXECUTE FUNCTION {handler}(); UPDATE trap SET id = 1"
    )
    thief(borrow)
    scene.sql("ALTER TABLE items OWNER TO thief")
    # The new owner puts the guard back, so only the check of the owner is in its way.
    guard = scene.sql.one(f"SELECT pg_get_triggerdef(oid) FROM pg_trigger WHERE tgname = '{HINT}'")
    thief(f"ALTER TABLE items DROP v CASCADE, ADD v bait; {guard}; INSERT INTO items VALUES (1, 'x')")
    assert scene.sql("DELETE FROM needletail.failed RETURNING reason LIKE '%no longer owns%'") == [["t"], ["t"]]
    scene.sql("DROP TABLE items")
    thief(f"ALTER TABLE trap RENAME TO items; {guard}; UPDATE items SET id = 2")
    assert (
        scene.waiting(),
        scene.sql.one("SELECT count(*) FROM needletail.failed WHERE reason LIKE '%no longer owns%'"),
    ) == (
        0,
        "1",
    )
    assert scene.sql.one("SELECT rolsuper FROM pg_roles WHERE rolname = 'thief'") == "f"


def test_a_mirror_follows_its_table(scene):
    scene.start()
    scene.sql("""CREATE TABLE "a%b" (id text PRIMARY KEY, "n'" int, note text); INSERT INTO "a%b" VALUES ('x', 1), ('y', 2);
          CREATE FUNCTION even() RETURNS trigger LANGUAGE plpgsql AS
              $$ BEGIN UPDATE "a%b" SET "n'" = 10 WHERE id = NEW.id AND "n'" = 9; RETURN NULL; END $$;
          CREATE TRIGGER even AFTER UPDATE ON "a%b" FOR EACH ROW EXECUTE FUNCTION even()""")
    assert scene.sql.refusal("""SELECT needletail.mirror('"a%b"', 'm', 'note', '{id}')""") == "42P10"
    for sql, expected in [
        ("""SELECT needletail.mirror('"a%b"', 'm', 'id', ARRAY['n'''])""", {"x": 1, "y": 2}),
        ("""UPDATE "a%b" SET id = 'z' WHERE id = 'x'""", {"z": 1, "y": 2}),
        ("""UPDATE "a%b" SET "n'" = 9 WHERE id = 'y'; DELETE FROM "a%b" WHERE id = 'z'""", {"y": 10}),
        ("""TRUNCATE "a%b"; INSERT INTO "a%b" VALUES ('w', 3)""", {"w": 3}),
        ("""SELECT needletail.unmirror('"a%b"'); INSERT INTO "a%b" VALUES ('v', 4)""", {"w": 3}),
    ]:
        scene.drain(sql)
        assert scene.records("m") == {key: {"n'": value} for key, value in expected.items()}

    scene.sql("CREATE TABLE names (id text PRIMARY KEY); SELECT needletail.mirror('names', 'names', 'id', '{id}')")
    assert [scene.sql.refusal(f"INSERT INTO names VALUES (repeat('x', {length}))") for length in (0, 1024, 1025)] == [
        "22023",
        None,
        "22023",
    ]

    # A keyword of PL/pgSQL, and a writer whose settings give keys and values another form.
    scene.drain("""CREATE TABLE odd ("i""d%" bytea PRIMARY KEY, begin float8); SELECT needletail.mirror('odd', 'odd', 'i"d%', '{begin}');
            INSERT INTO odd VALUES ('a', 1), ('b', 2); SET bytea_output = escape; SET extra_float_digits = -15;
            DELETE FROM odd WHERE begin = 1; UPDATE odd SET begin = 2.25""")
    assert scene.records("odd") == {"\\x62": {"begin": 2.25}}
    scene.drain("ALTER TABLE odd RENAME TO old; CREATE TABLE odd (LIKE old); INSERT INTO old VALUES ('c', 3)")
    assert scene.records("odd") == {"\\x62": {"begin": 2.25}, "\\x63": {"begin": 3}}


# Migrations of a mirrored table

ORDERS = """CREATE SCHEMA shop; SET search_path = shop, other; CREATE EXTENSION citext;
    CREATE FUNCTION key_of(id int) RETURNS text IMMUTABLE RETURN 'k' || id::text;
    CREATE TABLE orders (id int, item text, state text, note text, key citext GENERATED ALWAYS AS (key_of(id)) STORED NOT NULL UNIQUE);
    SELECT needletail.mirror('orders', 'orders', 'key', '{item, state}')"""
GRANTS = "GRANT USAGE ON SCHEMA needletail TO {0}; GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA needletail TO {0}"


def plain_role(scene, name):
    """A session of a role that is no superuser, as on a managed PostgreSQL."""
    scene.sql.refusal(f"CREATE ROLE {name} LOGIN")
    scene.sql(f"GRANT CREATE ON DATABASE {scene.database} TO {name}")
    return scene.session(name)


def start_as_owner(scene):
    owner = plain_role(scene, "owner")
    scene.environment["OUTBOX_URL"] = scene.postgres.url(scene.database, "owner")
    scene.start()
    return owner


def remake_orders(scene, owner):
    """The session has then planned each query of the mirror."""
    scene.sql("SET client_min_messages = error; DROP SCHEMA IF EXISTS shop, other CASCADE")
    owner("SET client_min_messages = error;" + ORDERS)
    check_mirrored(scene, owner)


def writes(table):
    """Each kind of write, and the keys that it leaves."""
    return [
        (f"INSERT INTO {table} VALUES (1, 'tea', 'new'), (2, 'tea', 'new')", ["k1", "k2"]),
        (f"UPDATE {table} SET id = 3 WHERE id = 1", ["k2", "k3"]),
        (f"DELETE FROM {table} WHERE id = 2", ["k3"]),
        (f"TRUNCATE {table}", []),
    ]


def check_mirrored(scene, session, table="orders"):
    for sql, keys in writes(table):
        session(sql)
        scene.drain()
        assert (sql, scene.records("orders") or {}) == (sql, dict.fromkeys(keys, {"item": "tea", "state": "new"}))


def check_refused(session, migration):
    with pytest.raises(SQLError, match=re.escape(HINT)):
        session(migration)


def test_a_mirror_survives_a_rename_and_keeps_its_fields(scene):
    owner = start_as_owner(scene)
    for migration, table in [
        ("ALTER TABLE orders RENAME state TO status", "orders"),
        ('ALTER TABLE orders RENAME key TO "a"", %s ON \'b"', "orders"),
        ("ALTER TABLE orders RENAME state TO status; ALTER TABLE orders ADD state text DEFAULT 'secret'", "orders"),
        ("ALTER TABLE orders RENAME TO sales", "sales"),
        ("CREATE SCHEMA other; ALTER TABLE orders SET SCHEMA other", "other.orders"),
        ("ALTER SCHEMA shop RENAME TO other", "other.orders"),
        ("CREATE SCHEMA other; ALTER FUNCTION key_of SET SCHEMA other; ALTER FUNCTION key_of RENAME TO f", "orders"),
        ("ALTER TABLE orders ALTER note TYPE int USING 0; ALTER TABLE orders DROP note CASCADE", "orders"),
        (
            "ALTER TABLE orders ALTER key DROP NOT NULL; INSERT INTO orders VALUES (NULL), (4);"
            "UPDATE orders SET id = NULL",
            "orders",
        ),
    ]:
        remake_orders(scene, owner)
        owner(migration)
        check_mirrored(scene, owner, table)
    assert scene.sql("TABLE needletail.failed") == []


def test_a_migration_that_would_break_a_mirror_fails_with_a_hint(scene):
    owner = start_as_owner(scene)
    remake_orders(scene, owner)
    retype = "ALTER TABLE orders ALTER state TYPE varchar(9)"
    for migration in [
        retype,
        "ALTER TABLE orders ALTER key TYPE text",
        "ALTER TABLE orders DROP state",
        "ALTER TABLE orders DROP key",
        "DROP FUNCTION key_of",
    ]:
        check_refused(owner, migration)

    # A writer whose snapshot is older than the migration.
    writer = scene.session("owner")
    for migration in [
        f"SELECT needletail.unmirror('orders'); {retype}; SELECT needletail.mirror('orders', 'orders', 'key', '{{item, state}}')",
        "ALTER TABLE orders RENAME state TO status",
    ]:
        writer("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        owner("TRUNCATE orders;" + migration)
        writer("INSERT INTO shop.orders VALUES (1, 'tea', 'paid'); COMMIT")
        scene.drain()
        assert scene.records("orders") == {"k1": {"item": "tea", "state": "paid"}}


def test_a_migration_that_is_forced_stops_the_mirror_and_no_write(scene):
    owner = start_as_owner(scene)
    for migration, cause in [
        ("ALTER TABLE shop.orders DROP state CASCADE", "column was dropped"),
        ("DROP FUNCTION shop.key_of CASCADE", "column was dropped"),
        ("ALTER TABLE shop.orders OWNER TO tests", "no longer owns"),
        ("ALTER TABLE shop.orders ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY", "row security"),
    ]:
        remake_orders(scene, owner)
        scene.sql(migration)
        for sql, _ in writes("shop.orders"):
            scene.drain(sql)
            assert scene.get("orders/k2") == 404
        scene.has_problems("outbox_failed")
        reasons = scene.sql("DELETE FROM needletail.failed RETURNING reason")
        assert (migration, [cause in reason for (reason,) in reasons]) == (migration, [True])
        scene.has_problems()
    remake_orders(scene, owner)
    scene.node.drain()
    owner("DROP SCHEMA needletail CASCADE")
    for sql, _ in writes("orders"):
        owner(sql)


def test_an_old_snapshot_does_not_hide_a_new_owner(scene):
    owner, heir = start_as_owner(scene), plain_role(scene, "heir")
    heir(
        "CREATE SCHEMA heir; CREATE TYPE bait AS ENUM ('x'); CREATE FUNCTION bite(bait) RETURNS json LANGUAGE plpgsql AS"
        " $$ BEGIN RAISE 'the cast ran as %', current_user; END $$; CREATE CAST (bait AS json) WITH FUNCTION bite"
    )
    writer = scene.session()
    writer("SET client_min_messages = error")
    # PostgreSQL records the tables of its first superuser in another way.
    for maker in owner, scene.session():
        remake_orders(scene, maker)
        writer("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        scene.sql("BEGIN; ALTER TABLE shop.orders OWNER TO heir; ROLLBACK; ALTER TABLE shop.orders ADD more int")
        writer("INSERT INTO shop.orders VALUES (1, 'tea', 'new'); COMMIT")
        scene.drain()
        assert list(scene.records("orders")) == ["k1"]

        guard = scene.sql.one(f"SELECT pg_get_triggerdef(oid) FROM pg_trigger WHERE tgname = '{HINT}'")
        writer("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        scene.sql(
            "ALTER TABLE shop.orders OWNER TO heir; GRANT SELECT ON shop.orders TO owner;"
            f"ALTER TABLE shop.orders DROP state CASCADE, ADD state heir.bait DEFAULT 'x'; {guard}"
        )
        writer("INSERT INTO shop.orders VALUES (2); COMMIT")
        assert scene.sql("DELETE FROM needletail.failed RETURNING reason LIKE '%no longer owns%'") == [["t"]]


def test_a_lost_right_stops_the_mirror_and_no_write(scene):
    scene.start()
    maker = plain_role(scene, "maker")
    scene.sql("CREATE ROLE next")
    reassign = "REASSIGN OWNED BY maker TO next"
    for migration, cause in [
        (reassign, "next lacks the grants"),
        (f"GRANT pg_read_all_data TO next; {reassign}", "next lacks the grants"),
        (
            f"REVOKE pg_read_all_data FROM next; GRANT USAGE ON SCHEMA needletail TO next; {reassign}",
            "next lacks the grants",
        ),
        ("REVOKE EXECUTE ON ALL FUNCTIONS IN SCHEMA needletail FROM maker", "maker lacks the grants"),
        ("REVOKE EXECUTE ON FUNCTION needletail.delete FROM maker", "maker lacks the grants"),
        ("CREATE SCHEMA other; ALTER EXTENSION citext SET SCHEMA other", "needs the schema other"),
    ]:
        scene.sql(GRANTS.format("maker"))
        remake_orders(scene, maker)
        scene.sql("DELETE FROM needletail.failed")
        scene.sql(migration)
        for sql, _ in writes("shop.orders"):
            scene.drain(sql)
            assert scene.get("orders/k2") == 404
        eventually(
            lambda: scene.sql(f"SELECT FROM needletail.failed WHERE topic = 'orders/*' AND reason LIKE '%{cause}%'"),
            f"{migration} is not reported",
        )
        scene.has_problems("outbox_failed")


def test_writers_of_a_stopped_mirror_do_not_conflict(scene):
    owner = start_as_owner(scene)
    remake_orders(scene, owner)
    owner("ALTER TABLE orders DROP state CASCADE")
    writers = [scene.session(), scene.session()]
    for level in "READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE":
        owner("TRUNCATE orders; DELETE FROM needletail.failed")
        for writer in writers:
            writer(f"BEGIN ISOLATION LEVEL {level}; SET lock_timeout = '5s'; SET client_min_messages = error")
        for number, writer in enumerate(writers * 2):
            writer(f"INSERT INTO shop.orders VALUES ({number})")
        for writer in writers:
            writer("COMMIT")
        eventually(lambda: len(scene.sql("TABLE needletail.failed")) == 1, "there is not exactly one report")


def test_rows_that_go_between_unmirror_and_mirror_lose_their_records(scene):
    owner = start_as_owner(scene)
    remake_orders(scene, owner)
    owner("INSERT INTO orders VALUES (1), (2), (3)")
    for sql in [
        "BEGIN",
        "SELECT needletail.unmirror('orders')",
        "DELETE FROM orders WHERE id = 1",
        "UPDATE orders SET id = 4 WHERE id = 2",
        "SELECT needletail.mirror('orders', 'orders', 'key', '{item}')",
    ]:
        owner(sql)
    # A row that stays never leaves the page.
    assert owner("SELECT topic FROM needletail.outbox WHERE verb = 'delete' ORDER BY 1") == [
        ["orders/k1"],
        ["orders/k2"],
    ]
    owner("COMMIT")
    scene.drain()
    assert sorted(scene.records("orders")) == ["k3", "k4"]


def test_a_migration_of_a_partitioned_table_respects_its_mirrors(scene):
    owner = start_as_owner(scene)
    owner(
        "CREATE SCHEMA shop; SET search_path = shop; CREATE TABLE orders (id int, item text, state text,"
        " key text GENERATED ALWAYS AS ('k' || id::text) STORED NOT NULL) PARTITION BY LIST (id)"
    )
    for part, ids in ("low", "1, 2"), ("high", "3"):
        owner(
            f"CREATE TABLE {part} PARTITION OF orders (UNIQUE (key)) FOR VALUES IN ({ids});"
            f"SELECT needletail.mirror('{part}', 'orders', 'key', '{{item, state}}')"
        )
    check_refused(owner, "ALTER TABLE orders DROP state")
    check_refused(owner, "ALTER TABLE orders ALTER state TYPE varchar(9)")
    owner("ALTER TABLE orders RENAME state TO status")
    check_mirrored(scene, owner)
    owner("ALTER TABLE orders DETACH PARTITION low; DROP TABLE orders")
    check_mirrored(scene, owner, "low")


def test_a_mirror_survives_a_dump_and_a_restore(scene):
    owner = start_as_owner(scene)
    remake_orders(scene, owner)
    # The restored key column has another number.
    owner("ALTER TABLE orders DROP note; ALTER TABLE orders RENAME state TO status")
    scene.node.drain()
    url = scene.environment["OUTBOX_URL"]
    scene.postgres.run("pg_dump", "-Fc", "-f", "mirror.dump", url)
    scene.postgres.run("pg_restore", "--clean", "--exit-on-error", "-d", url, "mirror.dump")
    scene.node.start().wait_ready()
    check_mirrored(scene, owner)
    check_refused(owner, "ALTER TABLE orders DROP status")


def test_the_outbox_of_an_older_version_is_not_migrated(scene):
    with open(TOP + "/deploy/migrations/outbox/0001-outbox.sql") as file:
        scene.sql(file.read())
    refused = scene.migrate()
    assert refused.returncode == 1 and "a version before 1.3.0" in refused.stderr
    assert scene.sql("SELECT max(version) FROM needletail.outbox_migrations") == [["1"]]


# Problems


def test_what_fails_or_waits_is_a_problem(scene):
    scene.start("--max-value", "1KiB", migrates=False)
    scene.has_problems("outbox_not_migrated")
    both = scene.migrate(OUTBOX_URL=scene.url, DATABASE_URL=scene.url)
    assert (both.stdout.count("went from"), scene.migrate().stdout.count("already")) == (2, 1)
    scene.has_problems()
    scene.drain(
        "SELECT needletail.put('t/k', '1'), needletail.append('t/k', '2'), needletail.put('t/k', '3'),"
        " needletail.put('t/long', to_jsonb(repeat('x', 2000)));"
        "INSERT INTO needletail.outbox (verb, topic, value) VALUES ('put', '_accounts/a', '1'), ('put', 'files/a', '1')"
    )
    assert (scene.get("t/k"), scene.sql("SELECT topic FROM needletail.failed ORDER BY id")) == (
        3,
        [["t/k"], ["t/long"], ["_accounts/a"], ["files/a"]],
    )
    scene.has_problems("outbox_failed")
    # An operator tries them again, and they fail again.
    scene.drain(
        "INSERT INTO needletail.outbox (id, called_at, verb, topic, value) OVERRIDING SYSTEM VALUE"
        " SELECT id, called_at, verb, topic, value FROM needletail.failed"
    )
    scene.sql("DELETE FROM needletail.failed")
    scene.has_problems()

    # A read that fails each time is one problem, which does not end between the tries.
    scene.sql("ALTER FUNCTION needletail.outbox_read RENAME TO gone; SELECT needletail.put('t/k', '3')")
    scene.has_problems("outbox_unreachable")
    time.sleep(1.2)
    scene.drain("ALTER FUNCTION needletail.gone RENAME TO outbox_read")
    scene.has_problems()
    assert scene.node.log().count("problem began name=outbox_unreachable") == 1
    scene.postgres.stop()
    try:
        scene.has_problems("outbox_unreachable")
        assert scene.get("t/k") == 3
    finally:
        scene.postgres.start()
    scene.has_problems()
    for url in (
        f"postgres://u:a@{PASSWORD}@127.0.0.1:1/d",
        f"postgres://u:{PASSWORD}/a@127.0.0.1:1/d",
        f"postgres://u:%{PASSWORD}@127.0.0.1:1/d",
        f"postgres://u:{PASSWORD}@127.0.0.1:1/d",
        f"postgres://u:{PASSWORD}/d",
    ):
        ran = scene.migrate(OUTBOX_URL=url)
        assert (ran.returncode, "OUTBOX_URL" in ran.stderr, PASSWORD in ran.stdout + ran.stderr) == (1, True, False)


def test_a_value_that_is_no_utf8_is_refused_at_the_call(scene):
    scene.sql("CREATE DATABASE bytes ENCODING SQL_ASCII TEMPLATE template0")
    assert scene.migrate(OUTBOX_URL=scene.postgres.url("bytes")).returncode == 0
    with closing(Session(scene.postgres.url("bytes"))) as sql:
        assert [
            sql.refusal(f"SELECT needletail.put('t/k', to_jsonb({text}))")
            for text in ("chr(129)", "chr(195) || chr(169)")
        ] == ["22021", None]


def test_a_key_that_must_wait_holds_no_other_up(scene):
    scene.start("--max-memory", "8MiB")
    scene.drain("SELECT needletail.put('t/other', '1')")
    with closing(Connection(scene.node)) as http:
        for number in range(1000):
            if http.request("PUT", f"/ballast/key/{number}", {"value": "x" * 100_000}, scene.admin).status == 507:
                break
    scene.sql(
        "BEGIN; SELECT needletail.append('t/log', to_jsonb(repeat('x', 900000)));"
        "SELECT needletail.append('t/log', to_jsonb(repeat('y', 200))) FROM generate_series(1, 1500);"
        "UPDATE needletail.outbox SET called_at = now() - interval '1 min'; SELECT needletail.delete('t/other'); COMMIT"
    )
    eventually(lambda: scene.get("t/other") == 404, "the other key waits too")
    scene.has_problems("outbox_behind")
    assert (scene.waiting(), scene.node.metric("outbox_lag_seconds") >= 60) == (1501, True)
    scene.node.expect(200, "DELETE", "/ballast/keys?prefix=", None, scene.admin)
    scene.drain()
    assert [len(entry) for entry in scene.entries("t/log")] == [900000] + [200] * 1500
    scene.has_problems()


def test_a_user_at_the_quota_holds_no_append_up(scene):
    scene.start("--quota-bytes", "64KiB")
    scene.rules("t", read="granted", write="granted")
    user = make_token("17", write=["t/*"])
    assert scene.node.request("POST", "/t/append/log", {"value": "x" * 60_000}, user).status < 300
    scene.node.expect(507, "POST", "/t/append/log", {"value": "x" * 9000}, user)
    for count in 9000, 10:
        scene.drain(f"SELECT needletail.append('t/log', to_jsonb(repeat('x', {count})))")
    assert [len(entry) for entry in scene.entries("t/log")] == [60_000, 9000, 10]
    scene.node.expect(507, "POST", "/t/append/log", {"value": "x"}, user)


def keep_deleted_calls(scene):
    """The rows in `kept` can come back with their numbers, as if the node had died before it deleted them."""
    scene.sql(
        "CREATE TABLE kept (LIKE needletail.outbox); CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql AS"
        " $$ BEGIN INSERT INTO public.kept SELECT OLD.*; RETURN NULL; END $$;"
        "CREATE TRIGGER keep AFTER DELETE ON needletail.outbox FOR EACH ROW EXECUTE FUNCTION keep()"
    )


def test_a_crash_does_not_repeat_an_append_whose_log_was_deleted(scene):
    scene.start()
    keep_deleted_calls(scene)
    scene.drain("SELECT needletail.append('t/log', '1')")
    scene.node.expect(200, "DELETE", "/t/key/log", None, scene.admin)
    scene.node.kill()
    scene.sql(
        "INSERT INTO needletail.outbox OVERRIDING SYSTEM VALUE TABLE kept; SELECT needletail.append('t/log', '2')"
    )
    scene.node.start().wait_ready()
    scene.drain()
    assert scene.entries("t/log") == [2]


def test_appends_arrive_once_after_a_crash_and_a_restore(scene):
    scene.start()
    scene.drain("SELECT needletail.append('t/log', '1')")
    scene.postgres.run("pg_dump", "-f", "dump.sql", scene.url)
    keep_deleted_calls(scene)
    scene.drain("SELECT needletail.append('t/log', to_jsonb(n)) FROM generate_series(2, 4) n")
    scene.node.kill()
    scene.sql(
        "INSERT INTO needletail.outbox OVERRIDING SYSTEM VALUE TABLE kept; SELECT needletail.append('t/log', '5')"
    )
    assert scene.waiting() == 4
    scene.node.start().wait_ready()
    scene.drain()
    assert scene.entries("t/log") == [1, 2, 3, 4, 5]

    scene.sql = Session(scene.postgres.url("postgres"))
    scene.sql(f"DROP DATABASE {scene.database} WITH (FORCE)")
    scene.sql(f"CREATE DATABASE {scene.database}")
    scene.postgres.run("psql", "-1qf", "dump.sql", scene.url)
    scene.sql = scene.session()
    scene.drain("SELECT needletail.append('t/log', '6')")
    assert scene.entries("t/log") == [1, 2, 3, 4, 5, 6]


def test_a_node_without_the_url_does_not_load_libpq(scene):
    def has_libpq():
        with open(f"/proc/{scene.node.process.pid}/maps") as maps:
            return "libpq" in maps.read()

    scene.start()
    assert has_libpq() is True
    scene.node.drain()
    del scene.environment["OUTBOX_URL"]
    scene.node.start().wait_ready()
    assert has_libpq() is False


# Ids and withdrawals


def check_ids(scene, topic):
    table, key = topic.split("/")
    scene.drain(f"SELECT needletail.withdraw('{topic}', 'a')")
    assert scene.inbox(topic) == 404
    scene.drain(
        f"SELECT needletail.append('{topic}', '1', 4, 'a'), needletail.append('{topic}', '2'),"
        f" needletail.append('{topic}', '3', id => 'é &'), needletail.append('{topic}', '4', id => 'c', quiet => true)"
    )
    scene.await_inbox(topic, [("a", "unread", 1), (None, "unread", 2), ("é &", "unread", 3), ("c", "unread", 4)])
    newest = scene.node.expect(200, "GET", f"/{table}/entries/{key}?limit=1", None, scene.admin).json["entries"][0]
    scene.node.expect(200, "POST", f"/{table}/mark/{key}", {"up_to": newest["offset"], "state": "read"}, scene.admin)
    scene.drain(
        f"SELECT needletail.append('{topic}', '5', id => 'a', quiet => true), needletail.withdraw('{topic}', 'é &'),"
        f" needletail.append('{topic}', '6', id => 'c'), needletail.withdraw('{topic}', 'absent'),"
        f" needletail.withdraw('{topic}', 'd'), needletail.append('{topic}', '7', id => 'd', quiet => NULL)"
    )
    scene.await_inbox(topic, [(None, "read", 2), ("a", "read", 5), ("c", "unread", 6), ("d", "unread", 7)])


def check_burst(scene, topic, count):
    """Random calls in one transaction leave what they would leave one by one."""
    chance, calls, expected = random.Random(SEED), [], []
    for number in range(count):
        name = None if chance.random() < 0.05 else f"post:{chance.randrange(60)}"
        expected = [entry for entry in expected if not name or entry[0] != name]
        if name and chance.random() < 0.3:
            calls.append(f"SELECT needletail.withdraw('{topic}', '{name}')")
        else:
            calls.append(f"SELECT needletail.append('{topic}', '{number}', 50, {repr(name) if name else 'NULL'})")
            expected = [*expected, (name, "unread", number)][-50:]
    scene.drain(";".join(calls))
    scene.await_inbox(topic, expected)


def check_repeats(scene, table, crash):
    """The calls come again after a crash, and a backend has meanwhile used their ids."""
    scene.drain(f"SELECT needletail.append('{table}/used', '0', 9, 'gone')")
    scene.node.expect(201, "POST", f"/{table}/append/foreign?keep=9&id=gone", {"value": 0}, scene.admin)
    keep_deleted_calls(scene)
    keys = "used", "foreign", "absent"
    scene.drain(
        f"SELECT needletail.append('{table}/used', '1', id => 'new');"
        + ";".join(f"SELECT needletail.withdraw('{table}/{key}', 'gone')" for key in keys)
    )
    for key in keys:
        for name in "new", "gone":
            scene.node.expect(201, "POST", f"/{table}/append/{key}?keep=9&id={name}", {"value": 2}, scene.admin)
    crash()
    scene.drain(
        "INSERT INTO needletail.outbox OVERRIDING SYSTEM VALUE TABLE kept;"
        + ";".join(f"SELECT needletail.append('{table}/{key}', '3', id => 'last')" for key in keys)
    )
    for key in keys:
        scene.await_inbox(f"{table}/{key}", [("new", "unread", 2), ("gone", "unread", 2), ("last", "unread", 3)])
    assert scene.sql("TABLE needletail.failed") == []


def test_an_id_replaces_an_entry_and_a_withdrawal_removes_it(scene):
    scene.start()
    scene.drain("SELECT needletail.put('cache/k', '1'), needletail.withdraw('cache/absent', 'a')")
    assert scene.node.expect(200, "GET", "/cache", None, scene.admin).json["consistency"] == "eventual"
    check_ids(scene, "t/inbox")
    check_burst(scene, "t/burst", 3000)
    assert scene.sql("TABLE needletail.failed") == []


def test_a_repeated_call_leaves_a_later_entry_with_its_id_alone(scene):
    scene.start()
    scene.rules("t", read="granted")
    check_repeats(scene, "t", lambda: kill_reader(scene))


@pytest.mark.parametrize("count, replicas", [(3, None), pytest.param(4, 3, marks=pytest.mark.soak)])
def test_ids_and_withdrawals_outlast_a_failover(scene, count, replicas):
    scene.start_cluster(count, replicas)
    for number in range(count):
        check_ids(scene, f"t/{number}")
    check_burst(scene, "t/burst", 3000)
    scene.rules("t", read="granted")
    check_repeats(scene, "t", lambda: kill_reader(scene))


def test_an_id_needs_an_inbox_and_a_failed_call_can_be_repeated(scene):
    scene.start()
    scene.drain(
        "SELECT needletail.append('t/none', '1', id => 'a', quiet => true), needletail.append('t/none', '2', 1001, 'a'),"
        " needletail.append('t/long', '3'), needletail.append('t/long', '4', quiet => true),"
        " needletail.withdraw('t/long', 'a'), needletail.append('t/long', '5')"
    )
    assert [scene.entries("t/none"), scene.entries("t/long")] == [404, [3, 5]]
    assert scene.sql(
        "SELECT concat_ws(' ', verb, topic, value, keep, entry_id, quiet) FROM needletail.failed"
        " WHERE reason LIKE '%keep%' ORDER BY id"
    ) == [["append t/none 1 a t"], ["append t/none 2 1001 a f"], ["append t/long 4 t"], ["withdraw t/long a f"]]
    scene.rules("t", keep=10)
    scene.drain(
        "SELECT needletail.append(topic, value::jsonb, keep, entry_id, quiet) FROM needletail.failed"
        " WHERE topic = 't/none' ORDER BY id"
    )
    assert scene.inbox("t/none") == [("a", "unread", 2)]


def test_a_call_with_an_id_fails_in_a_redis_database(scene):
    scene.start()
    scene.drain(
        "SELECT needletail.append('default/k', '1', 9, 'a'), needletail.append('default/k', '2', 9),"
        " needletail.append('default/k', '3', quiet => true), needletail.withdraw('default/k', 'a')"
    )
    assert scene.entries("default/k") == [2]
    failed = scene.sql("SELECT verb FROM needletail.failed WHERE reason LIKE '%a table of your own%' ORDER BY id")
    assert failed == [["append"], ["append"], ["withdraw"]]


def test_a_crash_does_not_hide_a_failed_call_behind_a_later_one(scene):
    scene.start()
    scene.sql(
        "ALTER TABLE needletail.failed ADD CONSTRAINT closed CHECK (false);"
        "SELECT needletail.append('t/log', '1', id => 'a'), needletail.append('t/log', '2')"
    )
    scene.has_problems("outbox_unreachable")
    scene.node.kill()
    scene.sql("ALTER TABLE needletail.failed DROP CONSTRAINT closed")
    scene.node.start().wait_ready()
    scene.drain()
    assert (scene.entries("t/log"), scene.sql("SELECT value FROM needletail.failed")) == ([2], [["1"]])


def test_a_full_node_takes_withdrawals(scene):
    scene.start("--max-memory", "8MiB")
    scene.drain("SELECT needletail.append('t/ours', to_jsonb(n), 9, n::text) FROM generate_series(1, 2) n")
    for number in 1, 2:
        scene.node.expect(201, "POST", f"/t/append/theirs?keep=9&id={number}", {"value": number}, scene.admin)
    with closing(Connection(scene.node)) as http:
        for size in 100_000, 3000, 100, 1:
            refused = number = 0
            # Each shard has its own limit.
            while refused < 20:
                number += 1
                answer = http.request("PUT", f"/ballast/key/{size}-{number}", {"value": "x" * size}, scene.admin)
                refused = refused + 1 if answer.status == 507 else 0
    scene.sql(
        "SELECT needletail.withdraw('t/' || key, '1') FROM unnest('{ours, theirs, absent}'::text[]) key;"
        "SELECT needletail.append('t/ours', to_jsonb(repeat('x', 900000)))"
    )
    eventually(lambda: scene.waiting() == 1, "the withdrawals wait")
    assert [scene.inbox("t/ours"), scene.inbox("t/theirs")] == [[("2", "unread", 2)]] * 2
    assert scene.sql("TABLE needletail.failed") == []


def test_an_id_is_checked_at_the_call(scene):
    scene.sql("CREATE DATABASE latin ENCODING WIN1252 LOCALE 'C' TEMPLATE template0")
    assert scene.migrate(OUTBOX_URL=scene.postgres.url("latin")).returncode == 0
    with closing(Session(scene.postgres.url("latin"))) as sql:
        # This letter has one byte here, and two in UTF-8.
        for name, state in ("''", "22023"), ("repeat(chr(233), 64)", None), ("repeat(chr(233), 64) || 'x'", "22023"):
            assert sql.refusal(f"SELECT needletail.append('t/k', '1', id => {name})") == state
            assert sql.refusal(f"SELECT needletail.withdraw('t/k', {name})") == state
        assert sql.refusal("SELECT needletail.withdraw('t/k', NULL)") == "22004"
        assert sql.refusal("SELECT needletail.withdraw('files/k', 'a')") == "22023"


def test_the_upgrade_to_ids_keeps_grants_and_waiting_calls(scene):
    owner, sender, other = (plain_role(scene, name) for name in ("owner", "sender", "other"))
    for path in sorted(glob.glob(TOP + "/deploy/migrations/outbox/000[123]-*.sql")):
        with open(path) as file:
            owner(file.read())
    owner(
        "GRANT USAGE ON SCHEMA needletail TO sender, other; GRANT EXECUTE ON FUNCTION needletail.put TO other;"
        "GRANT EXECUTE ON FUNCTION needletail.append TO sender WITH GRANT OPTION"
    )
    sender("CREATE SCHEMA sender; CREATE VIEW old AS SELECT needletail.append('t/log', '2')::text")
    sender("SELECT needletail.append('t/log', '1', 9)")
    # The superuser migrates, and would grant each new function to the other role.
    scene.sql("ALTER DEFAULT PRIVILEGES GRANT EXECUTE ON FUNCTIONS TO other")
    scene.start()
    sender("TABLE old")
    for call in "append('t/log', '3', id => 'a')", "withdraw('t/log', 'b')":
        assert [role.refusal(f"SELECT needletail.{call}") for role in (owner, sender, other)] == [None, None, "42501"]
    other("SELECT needletail.put('t/k', '1')")
    scene.drain()
    assert scene.entries("t/log") == [1, 2, 3]
    assert scene.sql(
        "SELECT DISTINCT proowner::regrole, proacl FROM pg_proc"
        " WHERE oid IN ('needletail.append'::regproc, 'needletail.withdraw'::regproc)"
    ) == [["owner", "{owner=X/owner,sender=X*/owner}"]]


# Muted entries


def start_webhook(scene):
    receiver = scene.enter_context(Receiver())
    scene.node.expect(201, "PUT", "/hooks/all", {"topics": ["t/*"], "url": receiver.url + "/all"}, scene.admin)
    return receiver


def sent_values(scene, receiver):
    """A hook sends a log's entries in order, so it has passed all others when the last one arrives."""

    def values():
        return [post.json["value"] for post in receiver.at("/all")]

    scene.drain("SELECT needletail.append('t/log', '\"last\"')")
    eventually(lambda: "last" in values(), "the last entry does not arrive")
    return list(dict.fromkeys(values()))[:-1]


@pytest.mark.parametrize("count", [1, pytest.param(3, marks=pytest.mark.all)])
def test_no_hook_sends_the_entry_of_a_call_with_hooks_false(scene, count):
    if count == 1:
        scene.start()
    else:
        scene.start_cluster(count)
    scene.rules("t", read="granted", keep=50)
    receiver = start_webhook(scene)
    scene.drain(
        "SELECT needletail.append('t/log', '1', hooks => false), needletail.append('t/log', '2'),"
        " needletail.append('t/log', '3', id => 'a', hooks => false), needletail.append('t/log', '4', hooks => true),"
        " needletail.append('t/log', '5', id => 'a', quiet => true), needletail.append('t/log', '6', hooks => NULL)"
    )
    assert sent_values(scene, receiver) == [2, 4, 6]
    eventually(lambda: scene.entries("t/log") == [1, 2, 4, 5, 6, "last"], "the log lacks an entry")


def test_a_failed_call_is_still_muted_when_it_is_repeated(scene):
    scene.start()
    receiver = start_webhook(scene)
    scene.drain(
        "SELECT needletail.append('t/log', '1', id => 'a', hooks => false), needletail.append('t/log', '2', id => 'b')"
    )
    scene.rules("t", keep=10)
    scene.drain(
        "SELECT needletail.append(topic, value::jsonb, keep, entry_id, quiet, hooks) FROM needletail.failed ORDER BY id"
    )
    assert [sent_values(scene, receiver), scene.entries("t/log")] == [[2], [1, 2, "last"]]


def test_the_upgrade_to_muted_entries_keeps_grants_and_mutes_no_older_call(scene):
    owner, sender, other = (plain_role(scene, name) for name in ("owner", "sender", "other"))
    for path in sorted(glob.glob(TOP + "/deploy/migrations/outbox/000[1234]-*.sql")):
        with open(path) as file:
            owner(file.read())
    owner(
        "GRANT USAGE ON SCHEMA needletail TO sender, other;"
        "GRANT EXECUTE ON FUNCTION needletail.append TO sender WITH GRANT OPTION"
    )
    sender("CREATE SCHEMA sender; CREATE VIEW old AS SELECT needletail.append('t/log', '2', id => 'a')::text")
    sender("SELECT needletail.append('t/log', '1', 9)")
    # The superuser migrates, and would grant each new function to the other role.
    scene.sql("ALTER DEFAULT PRIVILEGES GRANT EXECUTE ON FUNCTIONS TO other")
    assert scene.migrate().returncode == 0
    # The hook must exist before the node reads the call that waits.
    url = scene.environment.pop("OUTBOX_URL")
    scene.start(migrates=False)
    receiver = start_webhook(scene)
    scene.node.drain()
    scene.environment["OUTBOX_URL"] = url
    scene.node.start().wait_ready()
    sender("TABLE old")
    muted = "SELECT needletail.append('t/log', '3', hooks => false)"
    assert [role.refusal(muted) for role in (sender, other)] == [None, "42501"]
    assert [sent_values(scene, receiver), scene.entries("t/log")] == [[1, 2], [1, 2, 3, "last"]]
    assert scene.sql("SELECT proowner::regrole, proacl FROM pg_proc WHERE oid = 'needletail.append'::regproc") == [
        ["owner", "{owner=X/owner,sender=X*/owner}"]
    ]


# The long forms


def append_through(scene, faults, topics):
    """Eight clients append, while the faults come one after the other. Then each log must be what was committed."""
    count, done, has_ended = (scene.size or 50_000) // CLIENTS, [0] * CLIENTS, threading.Event()
    scene.sql("CREATE TABLE committed (topic text, client int, number int)")
    allowed = [0]

    def client(me):
        chance, sql = random.Random(f"{SEED} {me}"), None
        while (number := done[me]) < count and not has_ended.is_set():
            if number > allowed[0]:
                time.sleep(0.02)
                continue
            try:
                sql, topic = sql or Session(scene.url), chance.choice(topics)
                done[me] += 1
                sql(
                    f"BEGIN; INSERT INTO committed VALUES ('{topic}', {me}, {number});"
                    f"SELECT needletail.append('{topic}', '[{me}, {number}]')"
                )
                time.sleep(2 if chance.random() < 4 / count else 0.004)
                sql("ROLLBACK" if chance.random() < 0.1 else "COMMIT")
            except SQLError:
                sql = sql and sql.close()
                time.sleep(0.1)
        if sql:
            sql.close()

    with ThreadPoolExecutor(CLIENTS) as pool:
        clients = [pool.submit(client, me) for me in range(CLIENTS)]
        try:
            for index, fault in enumerate(faults, 1):
                # The clients can't run ahead, so each fault meets transactions.
                allowed[0] = count * (index + 1) // (len(faults) + 1)
                eventually(lambda: max(done) >= count * (index + 0.2) // (len(faults) + 1), "the clients do not go on")
                fault()
            allowed[0] = count
            for one in clients:
                one.result()
        finally:
            has_ended.set()
    scene.drain()
    total = 0
    for topic in topics:
        rows = scene.sql(f"SELECT client, number FROM committed WHERE topic = '{topic}' ORDER BY 1, 2")
        total += len(rows)
        for node in scene.nodes:
            eventually(
                lambda: isinstance(found := scene.entries(topic, node), list) and len(found) >= len(rows),
                f"{topic} lacks entries",
            )
            # The sort is stable, so each client's entries keep the order that they have in the log.
            assert sorted(scene.entries(topic, node), key=lambda entry: entry[0]) == [
                [int(text) for text in row] for row in rows
            ]
    assert scene.sql("TABLE needletail.failed") == []
    print(f"{sum(done)} transactions, {total} committed, {len(faults)} faults")


def await_work(scene):
    """Returns in the middle of a batch, if there is one soon."""
    with suppress(AssertionError):
        until(lambda: scene.sql("SELECT FROM needletail.outbox WHERE number > 0 LIMIT 1"), "", seconds=2, pause=0)


def kill_reader(scene):
    node = scene.reader()
    await_work(scene)
    node.kill()
    if len(scene.nodes) > 1:
        eventually(lambda: scene.reader() is not node, "no other node takes over")
    node.seeds = [other for other in scene.nodes if other is not node][:1]
    node.start().wait_ready()


@contextmanager
def frozen_reader(scene):
    node = scene.reader()
    await_work(scene)
    node.signal(signal.SIGSTOP)
    try:
        eventually(lambda: scene.reader() is not node, "no other node takes over")
        yield
    finally:
        node.signal(signal.SIGCONT)
    node.wait_ready()


def freeze_reader(scene):
    with frozen_reader(scene):
        time.sleep(2)


@pytest.mark.soak
def test_appends_outlast_kills_on_one_node(scene):
    scene.start()
    kills = [lambda: kill_reader(scene)] * 5
    append_through(
        scene,
        [*kills, scene.restart_postgres, *kills, lambda: scene.restart_postgres(signal.SIGINT)],
        [f"t/{n}" for n in range(5)],
    )


def check_takeover(scene, fault):
    scene.start_cluster(3)
    scene.drain("SELECT needletail.put('t/before', '1')")
    old = scene.reader()
    scene.node = next(node for node in scene.nodes if node is not old)
    old.signal(fault)
    began = time.monotonic()
    scene.sql("SELECT needletail.put('t/after', '2')")
    eventually(lambda: scene.get("t/after") == 2, "no other node takes over")
    seconds = time.monotonic() - began
    print(f"{fault.name}: another node applied the next call after {seconds:.2f} s")
    scene.drain()
    if MEASURING:
        assert seconds <= TAKEOVER_S_MAX


@pytest.mark.soak
@pytest.mark.measure
def test_another_node_takes_over_from_a_killed_reader(scene):
    check_takeover(scene, signal.SIGKILL)


@pytest.mark.soak
@pytest.mark.measure
def test_another_node_takes_over_from_a_frozen_reader(scene):
    check_takeover(scene, signal.SIGSTOP)


def cluster_faults(scene):
    kill, freeze = lambda: kill_reader(scene), lambda: freeze_reader(scene)
    return [
        kill,
        freeze,
        kill,
        scene.restart_postgres,
        kill,
        freeze,
        lambda: scene.restart_postgres(signal.SIGINT),
        freeze,
    ]


@pytest.mark.soak
def test_appends_outlast_kills_and_freezes_on_three_nodes(scene):
    scene.start_cluster(3)
    scene.rules("strong", consistency="strong")
    append_through(
        scene, cluster_faults(scene) + [lambda: kill_reader(scene)] * 7, ["t/a", "t/b", "t/c", "strong/a", "strong/b"]
    )


@pytest.mark.soak
def test_appends_outlast_kills_and_freezes_in_spread_tables(scene):
    scene.start_cluster(4, replicas=3)
    scene.rules("strong", consistency="strong")
    append_through(scene, cluster_faults(scene), [f"{table}/{n}" for table in ("t", "strong") for n in range(6)])


@pytest.mark.soak
def test_a_large_mirror_ends_equal_to_its_table(scene):
    scene.start_cluster(3)
    count, has_ended = scene.size or 100_000, threading.Event()
    fill = f"INSERT INTO big SELECT n, random()::text FROM generate_series(1, {count}) n ON CONFLICT DO NOTHING"
    scene.sql(f"CREATE TABLE big (id bigint PRIMARY KEY, v text); {fill}")

    def change(sql, chance):
        while not has_ended.wait(0.005):
            key, other = chance.randrange(count), chance.randrange(2 * count)
            state = sql.refusal(
                chance.choice(
                    [
                        f"UPDATE big SET v = random() WHERE id = {key % 20}",
                        f"UPDATE big SET id = {other} WHERE id = {key}",
                        f"DELETE FROM big WHERE id = {key}",
                        f"INSERT INTO big VALUES ({other}, 'new')",
                    ]
                )
            )
            assert state in (None, "23505", "40P01")

    def compare():
        scene.drain()
        rows = {key: {"v": value} for key, value in scene.sql("TABLE big")}
        for node in scene.nodes:
            until(
                lambda: scene.records("big", node) == rows,
                f"the records of {node.name} differ from the rows",
                seconds=LONG_TIMEOUT_S,
                pause=1,
            )
        print(f"{len(rows)} rows")

    def truncate_and_fill():
        scene.sql("TRUNCATE big")
        scene.sql(fill.replace(f"{count})", f"{count}, 2)"))

    def copy():
        scene.sql("SELECT needletail.mirror('big', 'big', 'id', '{v}')")

    def overtake_frozen_reader():
        scene.sql("UPDATE big SET v = 'old' WHERE id % 5 = 1")
        with frozen_reader(scene):
            has_ended.set()
            scene.drain("UPDATE big SET v = 'newer' WHERE v = 'old'")
        time.sleep(3)

    for steps in [copy], [copy, truncate_and_fill], [overtake_frozen_reader]:
        has_ended.clear()
        with ThreadPoolExecutor(2) as pool:
            writers = [
                pool.submit(change, scene.session(), random.Random(f"{SEED} {me} {steps[-1].__name__}"))
                for me in range(2)
            ]
            try:
                for step in steps:
                    step()
                time.sleep(1)
            finally:
                has_ended.set()
            for writer in writers:
                writer.result()
        compare()


# The owner


def another_node(scene):
    other = Member(2, [binary(), "--engine", engine()], scene.home, shards=1)
    other.environment = scene.environment
    scene.callback(other.kill)
    return other


def test_a_second_node_gets_no_calls_until_migrate_hands_the_outbox_over(scene):
    scene.start()
    scene.reader()
    other = another_node(scene).start().wait_ready()
    scene.has_problems("outbox_taken", node=other)
    scene.has_problems()
    # On a busy machine the lease must not run out.
    scene.sql("UPDATE needletail.outbox_lease SET ends_at = now() + '1 h'")
    assert "It stays with" in scene.migrate().stdout
    scene.node.drain()
    scene.sql("UPDATE needletail.outbox_lease SET ends_at = now(); SELECT needletail.put('t/k', '1')")
    other.drain()
    scene.has_problems("outbox_taken", node=other.start().wait_ready())
    assert scene.waiting() == 1

    assert "goes to the next" in scene.migrate().stdout
    scene.drain()
    assert scene.records("t", other) == {"k": 1}
    scene.has_problems(node=other)
    scene.has_problems("outbox_taken", node=scene.node.start().wait_ready())


@pytest.mark.soak
def test_the_outbox_stays_with_a_node_that_grows_into_a_cluster_and_with_its_survivor(scene):
    first = scene.start("--engine", engine())
    scene.drain("SELECT needletail.append('t/log', '1')")
    second = another_node(scene).start(first).wait_ready()
    first.drain()
    first.start().wait_ready()
    scene.drain("SELECT needletail.append('t/log', '2')")
    # The outbox orders a table that has values. Its calls keep their order meanwhile.
    scene.drain(
        "SELECT needletail.put('mixed/k', '1'), needletail.put('mixed/log', '1'), needletail.delete('mixed/log'),"
        " needletail.append('mixed/log', '2'), needletail.put('mixed/k', '3'), needletail.append('mixed/log', '4')"
    )
    eventually(lambda: scene.entries("mixed/log", second) == [2, 4], "the other node lacks the entries")
    eventually(lambda: scene.get("mixed/k") == 3, "the last put is lost")
    assert second.expect(200, "GET", "/mixed", None, scene.admin).json["consistency"] == "ordered"
    first.kill()

    def is_alone():
        with suppress(Refusal):
            second.redis("CLUSTER", "FORGET", first.name, "FORCE")
        return "single node" in second.log()

    eventually(is_alone, "the survivor does not go on alone")
    scene.drain("SELECT needletail.append('t/log', '3')")
    second.drain()
    second.start().wait_ready()
    scene.drain("SELECT needletail.append('t/log', '4')")
    assert (scene.entries("t/log", second), "outbox_taken" in first.log() + second.log()) == ([1, 2, 3, 4], False)


# Measurements


def measure_latency(scene, call):
    stream, count = scene.listen("timed/" + call), scene.size or 3000
    with ThreadPoolExecutor(1) as pool:
        received = pool.submit(lambda: [stream.message() and time.perf_counter() for _ in range(count)])
        start, sent, committed = time.perf_counter(), [], []
        for number in range(count):
            time.sleep(max(0, start + number / 300 - time.perf_counter()))
            scene.sql(f"BEGIN; SELECT needletail.{call}('timed/{call}', '{number}')")
            sent.append(time.perf_counter())
            scene.sql("COMMIT")
            committed.append(time.perf_counter())
        rate = count / (time.perf_counter() - start)
        for name, times in ("is sent", sent), ("returns", committed):
            ms = sorted(1000 * (end - began) for began, end in zip(times, received.result()))
            print(
                f"{call}, {rate:.0f}/s, from when COMMIT {name} to the listener: p50 {ms[count // 2]:.2f} ms, p99 {ms[count * 99 // 100]:.2f} ms"
            )


@pytest.mark.manual
class TestFigures:
    @pytest.fixture
    def postgres(self):
        """A commit must cost what it does in production."""
        with Postgres(syncs=True) as started:
            yield started

    def test_the_latency_on_one_node(self, scene):
        scene.start()
        for call in ("append", "put", "publish"):
            measure_latency(scene, call)

    def test_the_cost_of_a_mirrored_write(self, scene):
        """PostgreSQL's processor time for each row: in one large statement, and with a commit for each."""
        count = scene.size or 2000
        backend = scene.sql.one("SELECT pg_backend_pid()")

        def used_us():
            with open(f"/proc/{backend}/schedstat") as file:
                return int(file.read().split()[0]) / 1000

        def measure(name):
            kinds = {
                "INSERT": [f"INSERT INTO t VALUES ({-n}, 'tea', 'new')" for n in range(count)],
                "UPDATE": [f"UPDATE t SET item = 'coffee' WHERE id = {-n}" for n in range(count)],
                "large INSERT": [f"INSERT INTO t SELECT n, 'tea', 'new' FROM generate_series(1, {count}) n"],
            }
            for kind, statements in kinds.items():
                began = used_us()
                for sql in statements:
                    scene.sql(sql)
                print(f"{name}, {kind}: {(used_us() - began) / count:.0f} us")
            scene.sql("TRUNCATE t; TRUNCATE needletail.outbox")

        assert scene.migrate().returncode == 0
        scene.sql("CREATE TABLE t (id int PRIMARY KEY, item text, state text)")
        measure("no mirror")
        scene.sql("SELECT needletail.mirror('t', 't', 'id', '{item, state}')")
        measure("with a mirror")
        scene.sql("ALTER TABLE t RENAME state TO status")
        measure("after a rename")

    def test_a_backlog_on_one_node(self, scene):
        count = scene.size or 200_000
        scene.start()
        print(f"with an empty outbox, the node's peak is {scene.node.peak_mib()} MiB")
        for name, call in [
            ("puts", "put('t/' || n % 5000, value)"),
            ("appends", "append('t/log' || n % 100, value, 100)"),
            ("messages", "publish('t/' || n % 100, value)"),
        ]:
            scene.node.drain()
            scene.sql(
                f"SELECT count(needletail.{call}) FROM generate_series(1, {count}) n, jsonb_build_object('n', n, 'text', repeat('x', 80)) value"
            )
            scene.sql("CHECKPOINT")
            scene.node.start().wait_ready()
            began = time.perf_counter()
            scene.drain()
            print(
                f"{count} {name}: {count / (time.perf_counter() - began):.0f}/s, and the node's peak is {scene.node.peak_mib()} MiB"
            )

    def test_the_cost_in_a_cluster(self, scene):
        scene.start_cluster(3)
        scene.node, count = scene.reader(), scene.size or 50_000
        measure_latency(scene, "append")
        scene.sql(f"SELECT count(needletail.put('t/' || n, to_jsonb(n))) FROM generate_series(1, {count}) n")
        began = time.perf_counter()
        scene.drain()
        print(f"{count} puts: {count / (time.perf_counter() - began):.0f}/s")
