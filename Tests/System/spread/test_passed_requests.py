"""Requests about one key, through nodes that do not hold it.

All tests share four nodes with two copies, and the last ones stop some of them.
`-m manual -s` measures a passed GET, and fails if its median is above 1 ms.
"""

import itertools
import random
import signal
import statistics
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from select import select

import pytest

from harness import SEED, until
from harness.http1 import Connection, encode_request
from harness.members import Redis
from harness.node import binary
from harness.resp import hold_key
from harness.spread import LONG_TIMEOUT_S, Spread
from harness.subscribers import SIGNING_KEY, Socket, make_token

QUOTA_KEYS = 20
#: A busy machine's nodes must not pass for dead.
TTL_S = 10


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    home = str(tmp_path_factory.mktemp("passed"))
    options = "--quota-keys", str(QUOTA_KEYS), "--ttl", f"{TTL_S}s"
    with Spread(binary(), home, 4, *options, env={"JWT_SECRET": SIGNING_KEY}) as started:
        yield started


def link(node):
    return closing(Connection(node, LONG_TIMEOUT_S))


def key_where(condition, prefix="k"):
    return next(key for key in (f"{prefix}{number}" for number in range(5000)) if condition(key))


def stranger(cluster, table, key="k"):
    return cluster.non_holders(key, table)[0]


def set_rules(cluster, table, **rules):
    assert cluster.nodes[0].request("PUT", f"/{table}", rules, cluster.token).status == 200


def pipeline(node, requests):
    with link(node) as client:
        client.send(b"".join(requests))
        return [client.read() for _ in requests]


def test_a_record_is_written_changed_and_read_through_a_node_that_does_not_hold_it(cluster):
    alice, bob = make_token("alice"), make_token("bob")
    with link(stranger(cluster, "shop")) as client:
        client.expect(404, "GET", "/shop/key/k")
        made = client.expect(201, "PUT", "/shop/key/k?ttl=1h", {"value": {"a": 1}}, alice)
        assert [made.json["owner"], "expires_at" in made.json] == ["app:alice", True]
        client.expect(304, "GET", "/shop/key/k", headers=["If-None-Match: " + made.headers["etag"]])
        client.expect(401, "PUT", "/shop/key/k", {"value": 2}, bob)
        assert client.expect(412, "PUT", "/shop/key/k", {"value": 2}, alice, ['If-Match: "7"']).json == made.json
        assert client.expect(200, "PATCH", "/shop/key/k", {"b": 2}, alice).json["value"] == {"a": 1, "b": 2}
        client.send(encode_request("HEAD", "/shop/key/k"))
        assert int(client.head().headers["content-length"]) == len(client.expect(200, "GET", "/shop/key/k").body)
        client.expect(200, "DELETE", "/shop/key/k", token=alice)
        client.expect(404, "GET", "/shop/key/k")


def test_a_node_that_has_never_seen_a_table_finds_its_records(cluster):
    for table, read in [
        ("new1", lambda node: node.request("GET", "/new1/key/k").json),
        ("new2", lambda node: node.request("POST", "/new2/keys", ["k", "absent"]).json["k"]),
        (
            "new3",
            lambda node: Socket(node, timeout=LONG_TIMEOUT_S).pipeline({"op": "get", "table": "new3", "key": "k"})[0][
                "record"
            ],
        ),
    ]:
        assert (
            cluster.holders("k", table)[0].request("PUT", f"/{table}/key/k", {"value": 5}, cluster.token).status == 201
        )
        found = read(stranger(cluster, table))
        assert found["value"] == 5


def test_a_token_shows_its_write_on_every_node(cluster):
    for number, (writer, reader) in enumerate(itertools.permutations(cluster.nodes, 2)):
        for path, body in [("PUT /seen/key/k", {"value": number}), ("POST /seen/store", {"j": number, "l": 0, "m": 0})]:
            token = writer.request(*path.split(), body, cluster.token).headers["x-needletail-token"]
            key = "k" if "value" in body else "j"
            assert (
                reader.request("GET", f"/seen/key/{key}", headers=["X-Needletail-Token: " + token]).json["value"]
                == number
            )


def spread_default_table(cluster):
    cluster.nodes[0].expect(200, "PUT", "/default", {"spread": True}, cluster.token)
    for one in cluster.nodes:
        until(lambda: one.request("GET", "/default", token=cluster.token).json.get("spread"), "no rule", one)


def test_thousands_of_reads_with_a_token_may_wait_for_one_key(cluster):
    node, path = stranger(cluster, "default", "crowded"), "/default/key/crowded"
    spread_default_table(cluster)
    token = node.request("PUT", path, {"value": 1}, cluster.token).headers["x-needletail-token"]
    reads = encode_request("GET", path, None, cluster.token, ["X-Needletail-Token: " + token]) * 16
    with ExitStack() as stack:
        readers = [stack.enter_context(link(node)) for _ in range(500)]
        # The reads queue on the key's first holder until the script ends.
        hold_key(stack.enter_context(closing(Redis(cluster.holders("crowded")[0]))), "crowded", seconds=1)
        for reader in readers:
            reader.send(reads)
        assert {reader.read().status for reader in readers for _ in range(16)} == {200}


def test_a_token_holds_up_only_its_own_client(cluster):
    node, path = stranger(cluster, "default", "shared"), "/default/key/shared"
    spread_default_table(cluster)
    replica, writer = cluster.holders("shared")
    held = key_where(lambda key: cluster.holders(key) == [replica, writer])
    node.expect(201, "PUT", path, {"value": "old"}, cluster.token)
    with ExitStack() as stack:
        # Each shard of the first node has its own queue, and one of these shares that of `waiting`.
        waiting, *bystanders = [stack.enter_context(link(node)) for _ in range(9)]
        script, probe = (stack.enter_context(closing(Redis(replica))) for _ in range(2))

        def is_held():
            probe.send_only(("EXISTS", held))
            if not select([probe.socket], [], [], 0.5)[0]:
                return True
            probe.reply()

        # The replica can't confirm the token before the script ends.
        hold_key(script, held, seconds=30, reads=True)
        try:
            until(is_held, "the script does not lock its key")
            written = writer.expect(201, "PUT", f"/default/key/{held}", {"value": 1}, cluster.token)
            token = "X-Needletail-Token: " + written.headers["x-needletail-token"]
            read = encode_request("GET", path, None, cluster.token, [token])
            waiting.send(read + encode_request("PUT", path, {"value": "new"}, cluster.token))
            # The first node has the write by then, and has forwarded the read.
            node.expect(200, "GET", "/default", None, cluster.token, [token])
            values = [one.request("GET", path, None, cluster.token).json["value"] for one in bystanders * 2]
            assert not select([waiting.socket], [], [], 0)[0]
        finally:
            with closing(Redis(replica)) as redis:
                redis("SCRIPT", "KILL")
        assert set(values) == {"old"}
        assert [waiting.read().json["value"], waiting.read().status] == ["old", 201]


def test_a_sign_out_that_crosses_a_request_fails_no_other_request_for_that_key(cluster):
    node = stranger(cluster, "rooms")
    node.expect(201, "POST", "/rooms/append/k", {"value": 1}, cluster.token)
    phone, laptop = make_token("carol", sid="phone"), make_token("carol", sid="laptop")
    with link(node) as shared, link(node) as reader:
        for client in [shared, reader]:
            client.expect(200, "GET", "/rooms/key/k", token=laptop)
        # When it wakes, the node forwards these requests before it has heard of the sign-out.
        node.freeze()
        try:
            revocation = {"sub": "carol", "sid": "phone"}
            assert (
                cluster.holders("k", "rooms")[0].request("POST", "/token/revoke", revocation, cluster.token).status
                < 300
            )
            tokens = [phone, laptop, make_token("dave")]
            shared.send(b"".join(encode_request("GET", "/rooms/key/k", None, token) for token in tokens))
            reader.send(encode_request("GET", "/rooms/log/k", None, laptop))
        finally:
            node.process.send_signal(signal.SIGCONT)
        shared.read()
        assert [shared.read().status, shared.read().status, reader.read().status] == [200, 200, 200]


def test_a_pipeline_keeps_its_order(cluster):
    requests, expected = [], []
    for number in range(60):
        path = f"/order/key/k{number % 7}"
        requests += [
            encode_request("PUT", path, {"value": {"a": number}}, cluster.token),
            encode_request("PATCH", path, {"b": number}, cluster.token),
            encode_request("GET", path),
        ]
        expected += [{"a": number}, {"a": number, "b": number}, {"a": number, "b": number}]
    assert [answer.json.get("value", answer) for answer in pipeline(cluster.nodes[1], requests)] == expected


def test_a_pipeline_of_long_reads_costs_the_holder_little(cluster):
    node, holder = stranger(cluster, "long"), cluster.holders("k", "long")[0]
    assert node.request("PUT", "/long/key/k", {"value": "x" * (1 << 20)}, cluster.token).status == 201
    before = holder.peak_mib()
    assert {answer.status for answer in pipeline(node, [encode_request("GET", "/long/key/k")] * 100)} == {200}
    assert holder.peak_mib() - before <= 30


def test_patches_through_all_nodes_lose_nothing(cluster):
    cluster.holders("k", "sum")[0].request("PUT", "/sum/key/k", {"value": {}}, cluster.token)
    until(
        lambda: all(node.request("GET", "/sum/key/k").status == 200 for node in cluster.nodes), "the record is missing"
    )

    def patch(node):
        with link(node) as client:
            for number in range(15):
                client.expect(200, "PATCH", "/sum/key/k", {f"{node.port} {number}": 1}, cluster.token)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(patch, cluster.nodes))
    until(lambda: len(cluster.nodes[0].request("GET", "/sum/key/k").json["value"]) == 60, "a patch is lost")


def test_the_holder_checks_rules_owners_and_topic_lists(cluster):
    set_rules(cluster, "mine", read="owner")
    set_rules(cluster, "rooms", read="granted", write="granted")
    with link(stranger(cluster, "mine")) as client:
        client.expect(201, "PUT", "/mine/key/k", {"value": 1}, make_token("alice"))
        for path in ["/mine/key/k", "/mine/subscribers/k"]:
            assert [
                client.request("GET", path, token=token).status
                for token in (None, make_token("bob"), make_token("alice"))
            ] == [401, 403, 200]
        client.expect(401, "POST", "/mine/publish/k", {"value": 1}, make_token("bob"))
        client.expect(202, "POST", "/mine/publish/k", {"value": 1}, make_token("alice"))
    with link(stranger(cluster, "rooms")) as client:
        for method, path, body, status in [
            ("PUT", "key/k", {"value": 1}, 201),
            ("GET", "key/k", None, 200),
            ("DELETE", "key/k", None, 200),
            ("PUT", "log/k", [], 201),
            ("GET", "log/k", None, 200),
        ]:
            client.expect(403, method, "/rooms/" + path, body, make_token("eve", read=["rooms/j"], write=["rooms/j"]))
            client.expect(
                status, method, "/rooms/" + path, body, make_token("eve", read=["rooms/k"], write=["rooms/k"])
            )


def test_subscribers_are_counted_once_on_every_node(cluster):
    cluster.nodes[0].request("PUT", "/crowd/key/k", {"value": 1}, cluster.token)
    subscribers = [Connection(node, LONG_TIMEOUT_S) for node in cluster.nodes]
    for subscriber in subscribers:
        subscriber.send(encode_request("GET", "/crowd/subscribe/k"))
        assert subscriber.head().status == 200
    until(
        lambda: [node.request("GET", "/crowd/subscribers/k").json for node in cluster.nodes] == [{"count": 4}] * 4,
        "the counts are not 4",
        pause=0.1,
    )


def test_a_private_value_keeps_its_bytes_and_its_type_and_stays_private(cluster):
    value = random.Random(SEED).randbytes(3 << 20)
    for number, node in enumerate(cluster.nodes):
        with link(node) as client:
            put = encode_request("PUT", "/v1/kv/k", value, make_token("tenant"))
            client.send(put.replace(b"application/json", b"image/x-%d" % number, 1))
            assert client.read().json["success"] is True
            found = client.expect(200, "GET", "/v1/kv/k", token=make_token("tenant"))
            assert [found.headers["content-type"], found.body == value] == [f"image/x-{number}", True]
            client.expect(404, "GET", "/v1/kv/k", token=make_token("other"))


def test_a_quota_holds_on_the_holder(cluster):
    answers = pipeline(
        stranger(cluster, "quota", "{q}"),
        [
            encode_request("PUT", f"/quota/key/%7Bq%7D{number}", {"value": 1}, make_token("greedy"))
            for number in range(QUOTA_KEYS + 2)
        ],
    )
    assert sorted(answer.status for answer in answers) == [201] * QUOTA_KEYS + [507] * 2
    assert min(int(answer.headers["quota-keys-remaining"]) for answer in answers) == 0


def test_a_batch_stores_and_reads_keys_of_all_nodes_or_none(cluster):
    values = {f"k{number}": number for number in range(600)}
    with link(cluster.nodes[2]) as client:
        assert client.expect(200, "POST", "/many/store", values, cluster.token).json == {"stored": 600}
        found = client.expect(200, "POST", "/many/keys", [*values, "absent"]).json
        assert {key: record["value"] for key, record in found.items()} == values
        taken = key_where(lambda key: cluster.nodes[2] not in cluster.holders(key, "many"))
        client.expect(401, "POST", "/many/store", {"free": 1, taken: 1}, make_token("bob"))
        client.expect(404, "GET", "/many/key/free")


def test_appends_on_a_websocket_keep_their_order(cluster):
    node = stranger(cluster, "chat")
    with closing(Socket(node, cluster.token, timeout=LONG_TIMEOUT_S)) as socket:
        answers = socket.pipeline(
            *[{"op": "append", "table": "chat", "key": "k", "value": number, "keep": 150} for number in range(200)]
        )
    assert {answer["status"] for answer in answers} == {201}
    assert node.request("GET", "/chat/log/k").json == list(range(50, 200))


def test_a_strong_table_answers_through_every_node(cluster):
    set_rules(cluster, "bank", consistency="strong")
    for number, (writer, reader) in enumerate(itertools.permutations(cluster.nodes, 2)):
        condition = f'If-Match: "{number}"' if number else "If-None-Match: *"
        assert writer.request("PUT", "/bank/key/k", {"value": number}, cluster.token, [condition]).status == 201
        assert reader.request("GET", "/bank/key/k").json["value"] == number


def test_a_durable_stream_is_polled_and_followed_through_a_node_that_does_not_hold_it(cluster):
    node, path = stranger(cluster, "story"), "/story/log/k"
    with link(node) as writer, link(node) as poller, link(node) as follower:
        made = writer.expect(201, "PUT", path, [1], cluster.token)
        assert made.headers["location"] == "http://node" + path
        query = f"?offset={made.headers['stream-next-offset']}&live="
        poller.send(encode_request("GET", path + query + "long-poll"))
        follower.send(encode_request("GET", path + query + "sse"))
        events = follower.lines(follower.head())
        writer.send(
            encode_request("POST", path, [2], cluster.token)
            + encode_request("GET", "/story/key/k")
            + encode_request("GET", path)
        )
        assert [writer.read().status, writer.read().json["value"]["count"], writer.read().json] == [204, 2, [1, 2]]
        assert poller.read().json == [2]
        assert poller.expect(200, "GET", path).json == [1, 2]
        next(line for line in events if line.replace(b" ", b"") == b"data:[2]")
        follower.close()
        until(lambda: node.request("GET", "/story/subscribers/k").json == {"count": 0}, "the reader stays", pause=0.1)


def test_a_log_is_forked_to_other_nodes_and_keeps_its_name_until_the_fork_is_deleted(cluster):
    fork = "/tree/log/" + key_where(lambda key: not {*cluster.holders(key, "tree")} & {*cluster.holders("k", "tree")})
    entries = [str(number) * 100_000 for number in range(8)]
    with link(stranger(cluster, "tree")) as client:
        client.expect(201, "PUT", "/tree/log/k", entries, cluster.token)
        client.expect(201, "PUT", fork, ["own"], cluster.token, ["Stream-Forked-From: /tree/log/k"])
        client.expect(204, "DELETE", "/tree/log/k", token=cluster.token)
        client.expect(410, "GET", "/tree/log/k")
        found, offset = [], "-1"
        while (page := client.expect(200, "GET", f"{fork}?offset={offset}")).json:
            found, offset = found + page.json, page.headers["stream-next-offset"]
        assert found == entries + ["own"]
        client.expect(204, "DELETE", fork, token=cluster.token)
        until(lambda: client.request("GET", "/tree/log/k").status == 404, "the source stays")


@pytest.mark.manual
def test_a_passed_get_takes_at_most_a_millisecond(cluster):
    medians = {}
    for name, node in [("passed", stranger(cluster, "time")), ("held", cluster.holders("k", "time")[0])]:
        with link(node) as client:
            client.expect(201, "PUT", "/time/key/k", {"value": "x" * 100}, cluster.token)
            times = []
            for _ in range(3000):
                start = time.perf_counter()
                client.expect(200, "GET", "/time/key/k")
                times.append(1000 * (time.perf_counter() - start))
        medians[name] = statistics.median(times)
        print(f"a {name} GET: p50 {medians[name]:.3f} ms, p99 {sorted(times)[2970]:.3f} ms")
    assert medians["passed"] <= 1


def test_no_request_fails_while_a_holder_stops(cluster):
    holder, node, stop, counts = cluster.holders("k", "calm")[0], stranger(cluster, "calm"), threading.Event(), [0]

    def write():
        with link(node) as client:
            while not stop.is_set():
                client.expect(201, "PUT", "/calm/key/k", {"value": counts[0]}, cluster.token)
                assert client.expect(200, "GET", "/calm/key/k").json["value"] == counts[0]
                counts[0] += 1

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            until(lambda: counts[0] > 20 or writer.done(), "nothing is written")
            holder.drain()
            before = counts[0]
            until(lambda: counts[0] > before + 20 or writer.done(), "nothing is written")
        finally:
            stop.set()
            holder.start()
            holder.wait_ready()
            cluster.await_stable()
        writer.result()


@pytest.mark.in_order
def test_when_a_holder_falls_silent_a_read_is_repeated_and_a_write_is_not(cluster):
    holder, node = cluster.holders("k", "quiet")[0], stranger(cluster, "quiet")
    with link(node) as reader, link(node) as writer:
        writer.expect(201, "PUT", "/quiet/key/k", {"value": 1}, cluster.token)
        other = cluster.holders("k", "quiet")[1]
        until(lambda: other.request("GET", "/quiet/key/k").status == 200, "the copy is missing")
        holder.freeze_machine()
        try:
            # A passed request waits for 10 s. The holder must count as dead in the middle of that time.
            time.sleep(TTL_S / 2)
            reader.send(encode_request("GET", "/quiet/key/k"))
            writer.send(encode_request("PUT", "/quiet/key/k", {"value": 2}, cluster.token))
            failure = writer.read()
            assert [failure.status, b"may still take effect" in failure.body] == [503, True]
            assert [reader.read().json["value"], other.request("GET", "/quiet/key/k").json["value"]] == [1, 1]
        finally:
            holder.kill()


@pytest.mark.in_order
def test_a_key_without_a_living_holder_is_unavailable_and_not_missing(cluster):
    node = stranger(cluster, "quiet")
    for holder in cluster.holders("k", "quiet"):
        if holder.is_running:
            holder.kill()
    # Until then a write is sent to a holder, and the node can't promise that it did not run.
    until(lambda: node.alive_count() == len(cluster.living), "the holders do not count as dead", node, LONG_TIMEOUT_S)
    with link(node) as client:
        for method, path, body in [
            ("GET", "key/k", None),
            ("PUT", "key/k", {"value": 1}),
            ("GET", "log/k", None),
            ("POST", "keys", ["k"]),
            ("POST", "store", {"k": 1}),
        ]:
            error = client.expect(503, method, "/quiet/" + path, body, cluster.token).json["error"]
            if "nothing was changed" not in error:
                raise AssertionError(f"{method} {path}: {error}")
