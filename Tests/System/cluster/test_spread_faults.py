"""Six nodes with three copies of each key: what the groups' homes promise, and rounds of faults while groups move.

In these rounds clients also upload files. Whenever all nodes say "All is well.", their disks must have three copies of
each file and counted record. With more than two rounds, each one ends with a wait for that status, so that the next fault
strikes a cluster that is well:

    ./dev pytest Tests/System/cluster/test_spread_faults.py -m all --rounds=10
    ./dev pytest Tests/System/cluster/test_spread_faults.py -m all -k in_rounds --faults=full-disk
"""

import signal
from contextlib import closing

import pytest

from cluster.clusters import running
from cluster.probes import is_down
from cluster.rounds import SPREAD_FAULTS, chosen_faults, disk_kind_for, strike_in_rounds
from cluster.spread import holders, spread_databases
from harness.members import ADMIN, Redis, eventually, log_in, parallel_map

pytestmark = pytest.mark.in_order


@pytest.fixture(
    scope="module",
    params=[
        pytest.param(2, id="short", marks=[pytest.mark.all, pytest.mark.alone]),
        pytest.param(40, id="long", marks=pytest.mark.soak),
    ],
)
def rounds(request, pytestconfig):
    return pytestconfig.getoption("rounds") or request.param


@pytest.fixture(scope="module")
def shared_cluster(rounds, pytestconfig, tmp_path_factory):
    """It takes `rounds` so that each series gets new nodes: the clients of a series expect their keys to be absent."""
    disk_kind = disk_kind_for(chosen_faults(pytestconfig, SPREAD_FAULTS))
    with running(str(tmp_path_factory.mktemp("spread")), 6, ["--replicas", "3"], disk_kind) as (nodes, spare):
        spread_databases(nodes)
        yield nodes, spare


def test_no_increment_of_a_spread_key_is_lost(nodes):
    script = (
        "redis.call('SET', KEYS[1], (redis.call('GET', KEYS[1]) or 0) + 1) return tonumber(redis.call('GET', KEYS[1]))"
    )
    keys = [f"count{number}" for number in range(4)]

    def count(node):
        with closing(Redis(node)) as redis:
            return [
                (key, value)
                for _ in range(5)
                for key in keys
                for value in [
                    redis("INCR", key),
                    redis("EVAL", script, 1, key),
                    redis.pipeline(("MULTI",), ("INCR", key), ("EXEC",))[2][0],
                ]
            ]

    assert sorted(sum(parallel_map(count, nodes), [])) == [
        (key, value + 1) for key in keys for value in range(15 * len(nodes))
    ]


def test_no_conditional_write_of_a_spread_key_is_lost(nodes):
    admin = log_in(nodes[0], "admin", ADMIN)
    for key in range(10):
        statuses = parallel_map(
            lambda node: node.request("PUT", f"/once/key/{key}", {"value": 1}, admin, ["If-None-Match: *"]).status,
            nodes,
        )
        assert sorted(statuses) == [201] + [412] * (len(nodes) - 1)


def test_each_job_of_a_spread_queue_goes_to_one_blocked_client(nodes):
    clients = [Redis(node) for node in nodes]
    for redis in clients:
        redis.send_only(("BLPOP", "jobs", 60))
    for node in nodes:
        node.redis("RPUSH", "jobs", node.name)
    assert sorted(redis.reply()[1] for redis in clients) == [node.name for node in nodes]
    parallel_map(Redis.close, clients)


def test_wait_counts_the_holders_and_a_group_needs_most_of_them(nodes):
    first, second, third = holders(nodes, "waited")
    for node in nodes:
        with closing(Redis(node)) as redis:
            assert redis.pipeline(("INCR", "waited"), ("WAIT", 5, 30_000))[1] == 2
    others = [node for node in nodes if node not in [second, third]]
    elsewhere = next(
        key
        for key in map(str, range(1000))
        if {*holders(nodes, key)} <= {*others} | {second} and first in holders(nodes, key)
    )
    try:
        third.signal(signal.SIGSTOP)
        eventually(lambda: first.alive_count() == 5, "a frozen node counts as alive")
        with closing(Redis(first)) as redis:
            assert redis.pipeline(("INCR", "waited"), ("WAIT", 1, 30_000), ("WAIT", 2, 300)) == [len(nodes) + 1, 1, 1]
        second.signal(signal.SIGSTOP)
        eventually(lambda: first.alive_count() == 4, "a frozen node counts as alive")
        assert is_down(first, "INCR", "waited") is True
        assert (first.redis("GET", "waited"), first.redis("SET", "waited", 0), first.redis("INCR", elsewhere)) == (
            str(len(nodes) + 1),
            "OK",
            1,
        )
    finally:
        for node in [second, third]:
            node.signal(signal.SIGCONT)


def test_faults_strike_in_rounds(nodes, rounds, subtests, pytestconfig):
    strike_in_rounds(subtests, nodes, chosen_faults(pytestconfig, SPREAD_FAULTS), rounds, is_spread=True)
