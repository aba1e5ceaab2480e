"""Caches and sessions of Python's web frameworks, with nothing changed but the port."""

import pytest

from clients.node import Node

pytestmark = pytest.mark.all


@pytest.fixture
def node():
    with Node("--shards", "2") as started:
        yield started


@pytest.fixture
def django_site(node):
    """A process can configure Django only once, so each test overrides empty settings."""
    django = pytest.importorskip("django")
    from django.conf import settings
    from django.test import override_settings

    if not settings.configured:
        settings.configure(LOGGING_CONFIG=None, SECRET_KEY="of no worth")
        django.setup()
    with override_settings(
        CACHES={
            "default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": f"redis://{node.address}"}
        },
        SESSION_ENGINE="django.contrib.sessions.backends.cache",
        INSTALLED_APPS=["django.contrib.sessions"],
    ):
        yield


@pytest.mark.usefixtures("django_site")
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


@pytest.mark.usefixtures("django_site")
def test_django_keeps_sessions_over_a_restart(node):
    from django.contrib.sessions.backends.cache import SessionStore

    session = SessionStore()
    session["user"] = 7
    session.save()
    node.restart()
    again = SessionStore(session_key=session.session_key)
    assert again["user"] == 7
    again.flush()
    assert "user" not in SessionStore(session_key=session.session_key)


def test_flask_caches(node):
    app = pytest.importorskip("flask").Flask("app")
    cache = pytest.importorskip("flask_caching").Cache(
        app, config={"CACHE_TYPE": "RedisCache", "CACHE_REDIS_PORT": node.port}
    )
    with app.app_context():
        assert cache.set("f", [1, 2], timeout=5) and cache.get("f") == [1, 2]
        assert cache.cache.inc("i") == 1 and cache.cache.inc("i") == 2
        assert cache.delete("f") and cache.get("f") is None
