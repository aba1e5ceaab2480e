"""redis-py with the hiredis parser against a node, unchanged."""

import threading
import time
from functools import partial

import pytest
import redis

from clients.node import Node

pytestmark = pytest.mark.all

LIMIT = 10


@pytest.fixture(scope="module")
def hiredis():
    return pytest.importorskip("hiredis")


@pytest.fixture(scope="module", params=[2, 3], ids=["RESP2", "RESP3"])
def protocol(request):
    return request.param


@pytest.fixture(scope="module")
def node(hiredis, protocol):
    """The tests of one protocol share it, so the last of them dumps all kinds of keys."""
    with Node("--shards", "2") as started:
        yield started


@pytest.fixture
def client(node):
    return partial(redis.Redis, "127.0.0.1", node.port, socket_timeout=LIMIT)


@pytest.fixture
def r(client, protocol):
    with client(protocol=protocol) as connected:
        yield connected


def test_replies_are_parsed_by_hiredis(hiredis):
    with Node("--shards", "2") as node:
        found = redis.Redis("127.0.0.1", node.port, protocol=2)
        found.ping()
        parser = found.connection_pool.get_connection()._parser
    assert "Hiredis" in type(parser).__name__, parser
    assert hiredis.__version__


def test_strings_numbers_and_many_keys(r):
    assert r.set("greeting", "hello world") is True
    assert r.get("greeting") == b"hello world"
    assert r.set("greeting", "x", nx=True) is None
    assert r.set("greeting", b"\x00\xff\r\n", get=True) == b"hello world"
    assert r.get("greeting") == b"\x00\xff\r\n"
    assert r.incr("n") == 1 and r.incrby("n", 41) == 42 and r.decr("n") == 41
    assert r.incrbyfloat("f", 1.5) == 1.5
    assert r.mset({f"m{i}": i for i in range(50)}) is True
    assert r.mget([f"m{i}" for i in range(50)] + ["none"]) == [b"%d" % i for i in range(50)] + [None]
    assert r.append("greeting", "!") == 5 and r.strlen("greeting") == 5
    assert r.getrange("greeting", 1, 2) == b"\xff\r"
    assert r.exists("greeting", "n", "none") == 2
    assert r.delete("greeting", "none") == 1
    assert r.type("n") == b"string"
    with pytest.raises(redis.ResponseError, match="^WRONGTYPE "):
        r.lpush("n", 1)


def test_keys_that_expire(r):
    r.set("brief", "x", px=60_000)
    assert 0 < r.pttl("brief") <= 60_000
    assert r.expire("brief", 100, gt=True) and r.ttl("brief") > 60
    assert r.persist("brief") and r.ttl("brief") == -1
    assert r.pexpireat("brief", 4_000_000_000_000) and r.pexpiretime("brief") == 4_000_000_000_000
    r.set("gone", "x", px=1)
    end = time.monotonic() + LIMIT
    while r.exists("gone"):
        assert time.monotonic() < end
    assert r.ttl("gone") == -2


def test_lists(r):
    assert r.rpush("list", *range(10)) == 10
    assert r.lrange("list", 0, -1) == [b"%d" % i for i in range(10)]
    assert r.lpop("list", 2) == [b"0", b"1"] and r.rpop("list") == b"9"
    assert r.lindex("list", 0) == b"2" and r.lset("list", 0, "two")
    assert r.linsert("list", "AFTER", "two", "and") == 8
    assert r.lpos("list", "and") == 1
    assert r.lmove("list", "other", "LEFT", "RIGHT") == b"two"
    assert r.ltrim("list", 0, 1) and r.llen("list") == 2


def test_pipelines_transactions_and_watch(r, client):
    with r.pipeline(transaction=False) as many:
        for i in range(1000):
            many.set(f"p{i}", i)
            many.get(f"p{i}")
        replies = many.execute()
    assert replies[1::2] == [b"%d" % i for i in range(1000)]
    with r.pipeline() as both:
        assert both.incr("x").incr("y").lpush("z", 1).execute() == [1, 1, 1]
    with r.pipeline() as watching:
        watching.watch("x")
        r.set("x", 10)
        watching.multi()
        watching.set("x", 11)
        with pytest.raises(redis.WatchError):
            watching.execute()
    assert r.transaction(lambda p: (p.multi(), p.set("x", 12)), "x") == [True]

    def bump():
        mine = client()
        for _ in range(100):
            mine.transaction(lambda p: (n := int(p.get("bumped") or 0), p.multi(), p.set("bumped", n + 1)), "bumped")

    threads = [threading.Thread(target=bump) for _ in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert r.get("bumped") == b"300"


def test_scans_see_every_key(r):
    keys = {b"scan:%d" % i for i in range(2000)}
    with r.pipeline(transaction=False) as many:
        for key in keys:
            many.set(key, 1)
        many.execute()
    assert set(r.scan_iter("scan:*", count=100)) == keys
    assert set(r.keys("scan:*")) == keys
    assert r.randomkey() is not None


def test_channels_and_keyspace_events(r, client):
    client(username="admin", password="the operator's").config_set("notify-keyspace-events", "KEA")
    subscriber = r.pubsub()
    subscriber.subscribe("news")
    subscriber.psubscribe("__keyspace@0__:told*")
    received = []
    end = time.monotonic() + LIMIT
    while len(received) < 2 and time.monotonic() < end:
        if message := subscriber.get_message(timeout=1):
            received.append(message["type"])
    assert received == ["subscribe", "psubscribe"], received
    assert r.publish("news", "now") == 1
    r.set("told1", 1)
    told = []
    while len(told) < 2 and time.monotonic() < end:
        if message := subscriber.get_message(timeout=1):
            told.append((message["channel"], message["data"]))
    assert sorted(told) == [(b"__keyspace@0__:told1", b"set"), (b"news", b"now")], told
    subscriber.close()


def test_what_the_server_tells_of_itself(r, client):
    r.incr("n")
    info = r.info()
    assert info["redis_mode"] == "standalone" and info["loading"] == 0, info
    assert info["db0"]["keys"] == r.dbsize()
    assert r.config_get("maxmemory-policy") == {"maxmemory-policy": "noeviction"}
    r.client_setname("me")
    assert r.client_getname() in ("me", b"me")
    admin = client(username="admin", password="the operator's")
    assert any(one["name"] == "me" for one in admin.client_list())
    assert r.command_count() > 80
    assert r.time()[0] > 1_600_000_000
    assert r.object("encoding", "n") == b"int"
    assert r.role()[0] in ("master", b"master")


def test_a_dump_by_the_admin(r, client):
    with pytest.raises(redis.ResponseError, match="^(NOPERM|this user has no permissions)"):
        r.save()
    admin = client(username="admin", password="the operator's")
    before = admin.lastsave()
    assert admin.save() is True
    assert admin.lastsave() >= before
    assert admin.bgsave() is True
    end = time.monotonic() + LIMIT
    while admin.info("persistence")["rdb_bgsave_in_progress"]:
        assert time.monotonic() < end
    assert admin.info("persistence")["rdb_saves"] >= 2
    assert admin.flushdb() is True and admin.dbsize() == 0
