"""Caches and sessions of Python's web frameworks, with nothing changed but the port."""

import django
from django.conf import settings
from flask import Flask
from flask_caching import Cache

from clients.node import Node

node = Node("--shards", "2")
settings.configure(
    CACHES={
        "default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": f"redis://{node.address}"}
    },
    SESSION_ENGINE="django.contrib.sessions.backends.cache",
    INSTALLED_APPS=["django.contrib.sessions"],
    SECRET_KEY="of no worth",
)


def test_django_caches():
    from django.core.cache import cache

    cache.set("a", {"x": 1}, 30)
    assert cache.get("a") == {"x": 1} and "a" in cache
    assert not cache.add("a", 2) and cache.add("b", 2) and cache.incr("b") == 3
    cache.set_many({"p": 1, "q": "z"}, 60)
    assert cache.get_many(["p", "q", "r"]) == {"p": 1, "q": "z"}
    assert cache.touch("p", 5) and not cache.touch("none")
    assert cache.delete("a") and cache.get_or_set("g", lambda: 5, 10) == 5
    # FLUSHDB is the admin's where there is one, as on this node.
    cache.delete_many(["p", "q", "b", "g"])
    assert cache.get_many(["p", "q", "b", "g"]) == {}


def test_django_keeps_sessions_over_a_restart():
    from django.contrib.sessions.backends.cache import SessionStore

    session = SessionStore()
    session["user"] = 7
    session.save()
    node.restart()
    again = SessionStore(session_key=session.session_key)
    assert again["user"] == 7
    again.flush()
    assert "user" not in SessionStore(session_key=session.session_key)


def test_flask_caches():
    app = Flask("app")
    cache = Cache(app, config={"CACHE_TYPE": "RedisCache", "CACHE_REDIS_PORT": node.port})
    with app.app_context():
        assert cache.set("f", [1, 2], timeout=5) and cache.get("f") == [1, 2]
        assert cache.cache.inc("i") == 1 and cache.cache.inc("i") == 2
        assert cache.delete("f") and cache.get("f") is None


django.setup()
with node:
    main()
