"""A user's Redis commands on an ordered table hold up neither their shard nor the appends of others."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from cluster.ordered import Cluster
from harness import until
from harness.http1 import Connection
from harness.members import LONG_TIMEOUT_S
from harness.resp import Redis, Refusal

pytestmark = [pytest.mark.all, pytest.mark.usefixtures("network")]

SECRET = "a secret of the tests"


@pytest.fixture(scope="module")
def cluster(network, tmp_path_factory):
    with Cluster(str(tmp_path_factory.mktemp("costly")), "--quota-bytes", "64MiB") as cluster:
        for _ in range(2):
            cluster.add(shards=1)
        cluster.await_stable()
        Connection(cluster.nodes[0]).token("mallory", SECRET)
        yield cluster


def log_in(cluster):
    """`await_stable` has made the table ordered."""
    redis = cluster.enter_context(closing(Redis(cluster.nodes[0], LONG_TIMEOUT_S)))
    redis("AUTH", "mallory", SECRET)
    redis("SELECT", "warm")
    return redis


def test_a_transaction_that_sorts_its_own_copy_too_often_changes_nothing(cluster):
    mallory = log_in(cluster)
    mallory("RPUSH", "{s}list", *range(15_000))
    copy, sort = ("COPY", "{s}list", "{s}copy"), ("SORT", "{s}copy", "LIMIT", 0, 1)
    mallory.pipeline(("MULTI",), copy, *[sort] * 100)
    with pytest.raises(Refusal, match="too much work"):
        mallory("EXEC")
    assert mallory.pipeline(("MULTI",), copy, sort, ("EXEC",))[-1] == [1, ["0"]]


def test_a_single_command_has_a_limit_too(cluster):
    mallory = log_in(cluster)
    mallory("SADD", "{u}set", *range(1000))
    assert mallory("ZUNIONSTORE", "{u}sum", 2, *["{u}set"] * 2) == 1000
    with pytest.raises(Refusal, match="too much work"):
        mallory("ZUNIONSTORE", "{u}sum", 100, *["{u}set"] * 100)


def test_appends_go_on_while_a_user_repeats_a_transaction_that_writes_too_much(cluster):
    log_in(cluster)("SET", "{w}value", "v" * 1_000_000)
    transaction = [("MULTI",), *[("COPY", "{w}value", f"{{w}}{number}") for number in range(16)], ("EXEC",)]
    refusals, is_over = [], threading.Event()

    def repeat(redis):
        while not is_over.is_set():
            redis.send_only(*transaction)
            for _ in transaction:
                try:
                    redis.reply()
                except Refusal as refusal:
                    refusals.append(str(refusal))

    attackers = [log_in(cluster) for _ in range(16)]
    with ThreadPoolExecutor(len(attackers)) as pool:
        repeats = [pool.submit(repeat, redis) for redis in attackers]
        try:
            until(lambda: len(refusals) > len(attackers), "the transactions are not refused")
            statuses = [cluster.try_append(cluster.nodes[0], "warm/up", number).status for number in range(3)]
        finally:
            is_over.set()
        for one in repeats:
            one.result()
    assert "14 MiB" in refusals[0]
    assert statuses == [201] * 3
