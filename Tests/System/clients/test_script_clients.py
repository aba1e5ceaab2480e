"""Libraries that work with Lua scripts, unchanged: locks and rate limiters."""

import threading
import time
from functools import partial

import pytest
import redis

from clients.node import Node

pytestmark = pytest.mark.all


@pytest.fixture(scope="module")
def node():
    with Node("--shards", "2", "--scripts", "everyone") as started:
        yield started


@pytest.fixture
def client(node):
    return partial(redis.Redis, "127.0.0.1", node.port, socket_timeout=10)


def test_redis_py_lock(client):
    r = client()
    first, second = r.lock("lock", timeout=20), r.lock("lock", timeout=20)
    assert first.acquire(blocking=False) and not second.acquire(blocking=False)
    assert first.extend(10) and first.reacquire() and first.owned()
    second.local.token = b"somebody else's"
    with pytest.raises(redis.exceptions.LockNotOwnedError):
        second.release()
    first.release()
    assert second.acquire(blocking=False)
    second.release()


def test_redis_py_lock_among_threads(client):
    counted = [0]

    def work():
        r = client()
        for _ in range(25):
            with r.lock("counter lock", timeout=20, sleep=0.001):
                before = counted[0]
                time.sleep(0.0001)
                counted[0] = before + 1

    threads = [threading.Thread(target=work) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert counted[0] == 100, counted


def test_redis_py_register_script(client):
    script = client().register_script("return {KEYS[1], ARGV[1], redis.call('INCR', KEYS[1])}")
    assert script(keys=["runs"], args=["x"]) == [b"runs", b"x", 1]
    r = client()
    with r.pipeline() as pipe:
        script(keys=["runs"], args=["y"], client=pipe)
        pipe.get("runs")
        assert pipe.execute() == [[b"runs", b"y", 2], b"2"]


def test_python_redis_lock(client):
    redis_lock = pytest.importorskip("redis_lock")
    r = client()
    first, second = redis_lock.Lock(r, "job", expire=20), redis_lock.Lock(r, "job", expire=20)
    assert first.acquire(blocking=False) and not second.acquire(blocking=False)
    first.extend(30)
    waiting = threading.Thread(target=second.acquire, kwargs={"timeout": 10})
    waiting.start()
    first.release()
    waiting.join()
    assert second.locked()
    second.release()
    redis_lock.reset_all(r)


def test_limits_strategies(node):
    limits = pytest.importorskip("limits")
    storage = limits.storage.storage_from_string(f"redis://{node.address}")
    three = limits.parse("3/minute")
    for strategy in ("FixedWindowRateLimiter", "MovingWindowRateLimiter", "SlidingWindowCounterRateLimiter"):
        limiter = getattr(limits.strategies, strategy)(storage)
        assert [limiter.hit(three, strategy) for _ in range(5)] == [True, True, True, False, False], strategy
        assert limiter.get_window_stats(three, strategy).remaining == 0, strategy
        limiter.clear(three, strategy)
        assert limiter.hit(three, strategy), strategy


def test_flask_limiter_refuses_the_fourth(node):
    flask, flask_limiter = pytest.importorskip("flask"), pytest.importorskip("flask_limiter")
    app = flask.Flask("app")
    limiter = flask_limiter.Limiter(
        flask_limiter.util.get_remote_address, app=app, storage_uri=f"redis://{node.address}"
    )

    @app.route("/")
    @limiter.limit("3/minute")
    def page():
        return "fine"

    browser = app.test_client()
    assert [browser.get("/").status_code for _ in range(4)] == [200, 200, 200, 429]
