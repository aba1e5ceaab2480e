"""The example of a feature, and through it the duties that FeatureKit does for every feature."""

import itertools
import socket
import subprocess
from contextlib import closing

import pytest

from harness import until
from harness.http1 import Connection, encode_request
from harness.members import LONG_TIMEOUT_S
from harness.node import Node
from harness.spread import Spread
from harness.subscribers import make_token

from .servers import ROOT, SECRETS, Follower, Lines, expect, revoke, server

OPTIONS = ["--readings-listen", "127.0.0.1:0", "--readings-keep", "500"]
TABLES = "readings", "readings-history"
numbers = itertools.count()


class Site:
    """A node that holds none of the sensors' logs if the tables are spread."""

    def __init__(self, node, cluster=None):
        self.node, self.cluster = node, cluster
        self.nodes = cluster.nodes if cluster else [node]

    def sensor(self):
        names = (f"s{number}" for number in numbers)
        return next(
            name for name in names if not self.cluster or self.node in self.cluster.non_holders(name, TABLES[1])
        )

    def user(self):
        name = f"user{next(numbers)}"
        return name, make_token(name)

    def set_rules(self, **rules):
        for table in TABLES:
            expect(self.node, 200, "PUT", f"/{table}", rules, ROOT)
        for node in self.nodes:
            until(
                lambda node=node: node.request("GET", f"/{TABLES[1]}", token=ROOT).json.get("read") == rules["read"],
                "a node lacks the rule",
                node,
                LONG_TIMEOUT_S,
            )

    def report(self, sensor, number, token, status=201, node=None, headers=()):
        return expect(
            node or self.nodes[-1], status, "POST", f"/readings/{sensor}", str(number).encode(), token, headers
        )


@pytest.fixture(scope="module", params=["one node", "three nodes"])
def started(request, tmp_path_factory):
    home = str(tmp_path_factory.mktemp("readings"))
    if request.param == "one node":
        with Node(server("readings-server"), home + "/data", *OPTIONS, env=SECRETS, shards=2) as node:
            yield Site(node.wait_ready())
            node.drain()
    else:
        with Spread(server("readings-server"), home, 3, *OPTIONS, replicas=2, env=SECRETS) as cluster:
            yield Site(cluster.nodes[0], cluster)


@pytest.fixture
def site(started):
    started.set_rules(read="authenticated", write="owner")
    return started


def test_a_reading_is_stored_and_read_back_with_its_history(site):
    sensor, (name, token) = site.sensor(), site.user()
    expect(site.node, 404, "GET", f"/readings/{sensor}", token=token)
    assert expect(site.node, 200, "GET", f"/readings/{sensor}/csv", token=token).body == b""
    offsets = [site.report(sensor, n, token, node=site.node, headers=["unit: C"]).json["offset"] for n in (1, 2.5)]
    latest = expect(site.node, 200, "GET", f"/readings/{sensor}", token=token).json
    assert (latest["value"], latest["unit"]) == (2.5, "C") and name in latest["by"]
    history = expect(site.node, 200, "GET", f"/readings/{sensor}/csv", token=token)
    assert history.headers["content-type"] == "text/csv"
    assert history.body.decode() == f"{offsets[0]},1.0\n{offsets[1]},2.5\n"
    resumed = expect(site.node, 200, "GET", f"/readings/{sensor}/csv?after={offsets[0]}", token=token)
    assert resumed.body.decode() == f"{offsets[1]},2.5\n"


def test_the_rules_of_the_tables_apply(site):
    sensor, (_, owner), (_, stranger) = site.sensor(), site.user(), site.user()
    site.report(sensor, 1, None, 401)
    site.report(sensor, 1, owner, node=site.node)
    site.report(sensor, 2, stranger, 401, node=site.node)
    site.set_rules(read="owner", write="owner")
    for path in f"/readings/{sensor}", f"/readings/{sensor}/csv", f"/readings/{sensor}/csv?follow=1":
        expect(site.node, 401, "GET", path)
        expect(site.node, 403, "GET", path, token=stranger)
    assert expect(site.node, 200, "GET", f"/readings/{sensor}/csv?access_token={owner}").body.count(b"\n") == 1


def test_a_stream_waits_for_its_log_and_ends_with_its_token(site):
    waiting, running = site.sensor(), site.sensor()
    (name, reader), (_, writer) = site.user(), site.user()
    with (
        closing(Follower(site.node, f"/readings/{waiting}/csv?follow=1", reader)) as before_the_first,
        closing(Follower(site.node, f"/readings/{running}/csv?follow=1", reader)) as follower,
        closing(Lines(site.node, "readings")) as session,
        closing(Lines(site.node, "readings")) as idle,
    ):
        assert session.ask(f"AUTH {reader}") == idle.ask(f"AUTH {reader}") == "OK"
        session.send(f"FOLLOW {running}\n".encode())
        for number in 1, 2:
            row = f"{site.report(running, number, writer).json['offset']},{number}.0"
            assert next(follower.rows).decode() == session.line() == row
        revoke(site.node, name)
        for sensor in waiting, running:
            site.report(sensor, 3, writer)
        assert list(before_the_first.rows) == list(follower.rows) == []
        assert session.rest() == ""
        assert idle.rest().startswith("ERROR This login has ended")


def test_a_stream_that_waits_gets_nothing_of_a_log_that_another_user_then_owns(site):
    sensor, (_, spy), (_, owner) = site.sensor(), site.user(), site.user()
    site.set_rules(read="owner", write="owner")
    with closing(Follower(site.node, f"/readings/{sensor}/csv?follow=1", spy)) as follower:
        site.report(sensor, 1, owner)
        site.set_rules(read="admin", write="owner")
        assert list(follower.rows) == []


def test_replies_keep_the_order_of_their_requests(site):
    sensors, (_, token) = [site.sensor() for _ in range(6)], site.user()
    with closing(Connection(site.node, LONG_TIMEOUT_S)) as http:
        for number, sensor in enumerate(sensors):
            http.send(encode_request("PUT", f"/plain/key/{sensor}", {"value": number}, token))
            http.send(encode_request("POST", f"/readings/{sensor}", str(number).encode(), token))
            http.send(encode_request("POST", f"/readings/{sensor}", b"warm", token))
            http.send(encode_request("GET", f"/readings/{sensor}", token=token))
        http.send(encode_request("GET", f"/readings/{sensors[-1]}/csv", token=token))
        for number in range(len(sensors)):
            replies = [http.read() for _ in range(4)]
            assert [reply.status for reply in replies] == [201, 201, 400, 200]
            assert replies[0].json["value"] == replies[3].json["value"] == number
        assert http.read().body.endswith(b",5.0\n")


def test_a_session_answers_each_line_in_order_even_after_its_client_has_stopped_sending(site):
    sensor, (_, token) = site.sensor(), site.user()
    with closing(Lines(site.node, "readings")) as session:
        lines = [f"PUT {sensor} 0", "AUTH wrong", f"AUTH {token}", "UNIT K\r", "HELLO"]
        session.send("".join(line + "\n" for line in lines + [f"PUT {sensor} {n}" for n in range(50)]).encode())
        session.socket.shutdown(socket.SHUT_WR)
        replies = session.rest().splitlines()
    assert [reply.split()[0] for reply in replies] == ["ERROR", "ERROR", "OK", "OK", "ERROR"] + ["OK"] * 50
    rows = expect(site.node, 200, "GET", f"/readings/{sensor}/csv", token=token).body.decode().splitlines()
    assert rows == [f"{reply[3:]},{number}.0" for number, reply in enumerate(replies[5:])]
    assert expect(site.node, 200, "GET", f"/readings/{sensor}", token=token).json["unit"] == "K"


def test_the_node_answers_for_the_routes_and_keeps_the_path_from_the_tables(site):
    _, token = site.user()
    assert expect(site.node, 405, "DELETE", "/readings/a").headers["allow"] == "GET, HEAD, POST, OPTIONS"
    assert expect(site.node, 204, "OPTIONS", "/readings/a/csv").headers["allow"] == "GET, HEAD, OPTIONS"
    assert "only after, follow" in expect(site.node, 400, "GET", "/readings/a/csv?since=1").json["error"]
    expect(site.node, 400, "GET", "/readings/a/csv?after=yesterday", token=token)
    expect(site.node, 400, "GET", "/readings/%ff", token=token)
    expect(site.node, 400, "GET", "/readings/" + "k" * 1025, token=token)
    expect(site.node, 413, "POST", "/readings/a", b"1" * 65, token)
    for table in "readings", "%72eadings":
        expect(site.node, 404, "PUT", f"/{table}/key/a", {"value": "junk"}, ROOT)
    site.report("count", 7, ROOT)


def test_the_option_and_the_metric_are_the_features_own(home):
    program = server("readings-server")
    assert (
        "--readings-keep" in subprocess.run([program, "--help-all"], capture_output=True, text=True, check=True).stdout
    )
    refused = subprocess.run([program, "--readings-keep", "0"], capture_output=True, text=True, check=False)
    assert refused.returncode == 64 and "--readings-keep" in refused.stderr
    with Node(program, home + "/data", env={**SECRETS, "NEEDLETAIL_READINGS_KEEP": "2"}) as node:
        site = Site(node.wait_ready())
        for number in range(5):
            site.report("a", number, ROOT)
        assert expect(node, 200, "GET", "/readings/a/csv", token=ROOT).body.count(b"\n") == 2
        metrics = expect(node, 200, "GET", "/metrics", token=ROOT, headers=["Accept: text/plain"])
        assert b"readings_stored_total 5" in metrics.body
        assert "listening for readings" not in node.log()


def test_what_was_acknowledged_survives_a_kill(home):
    with Node(server("readings-server"), home + "/data", env=SECRETS) as node:
        offset = Site(node.wait_ready()).report("a", 1, ROOT).json["offset"]
        node.kill()
        node.port = None
        node.start()
        node.wait_ready()
        assert expect(node, 200, "GET", "/readings/a/csv", token=ROOT).body.decode() == f"{offset},1.0\n"
