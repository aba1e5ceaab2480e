"""A running node tells its operator why a user did not get an event."""

from contextlib import suppress

from harness import channels, until
from harness.http1 import Connection, Origin, encode_request
from harness.node import Node, binary
from harness.resp import Redis, Refusal
from harness.spread import Spread
from harness.subscribers import SIGNING_KEY, UPGRADE, Socket, Stream, make_token

SECRET = "hunter2-hunter2"
SHOP = "https://shop.example"
PRIVATE = ("--table-read", "granted", "--table-write", "granted")
ADMIN = make_token("operator", 999_999, needletail="admin")
BACKEND = make_token("shop", 999_999, needletail="backend", write=["*"])
NOT_IN_READ_LIST = "The token's read list does not name this"
#: Enough to reach both shards.
KEYS = [f"k{number}" for number in range(6)]


def start(home, *options):
    environment = {
        "ADMIN_PASSWORD": SECRET,
        "JWT_SECRET": SIGNING_KEY,
        "PUSHER_APP_ID": channels.ID,
        "PUSHER_APP_KEY": channels.KEY,
        "PUSHER_APP_SECRET": channels.SECRET,
    }
    node = Node(
        binary(), home + "/data", "--test-routes", "--cors-origin", SHOP, *PRIVATE, *options, env=environment, shards=2
    ).wait_ready()
    write(node, "first")
    return node


def write(node, key, value=1):
    assert node.request("PUT", f"/orders/key/{key}", {"value": value}, BACKEND).status == 201


def customer(name, seconds=3600):
    return make_token(name, seconds, read=[f"orders/{name}/*"])


def columns(rows, names):
    return [tuple(row.get(name) for name in names.split()) for row in rows]


def activity(node, query="", names="kind user topic status"):
    return columns(node.request("GET", "/admin/activity?" + query, token=ADMIN).json["events"], names)


def connections(node, query, names="user topics"):
    return columns(node.request("GET", "/admin/connections?" + query, token=ADMIN).json["connections"], names)


def stall(node, user):
    """A subscriber that has stopped reading, and has missed events."""
    stream = Stream(Origin(node, "127.0.0.1", is_slow=True), f"/subscribe?topic=orders/{user}/*", customer(user))

    def lags():
        write(node, f"{user}/1", "x" * 100_000)
        return activity(node, f"user={user}")

    until(lags, "the listener does not lag", node)
    return stream


def test_a_wrong_topic_is_named_beside_the_lists_of_the_token(home):
    with start(home) as node:
        token = customer("51")
        # This is how the console asks for local mode.
        assert node.request("POST", "/auth/admin", {}).status == 400
        for _ in range(3):
            answer = node.request("GET", f"/subscribe?topic=orders/51/*&topic=orders/52/*&access_token={token}")
            assert answer.json["error"] == NOT_IN_READ_LIST + " (topic orders/52/*)"
        row = (
            "refused",
            "app:51",
            "127.0.0.1",
            "orders/52/*",
            403,
            NOT_IN_READ_LIST,
            3,
            ["orders/51/*"],
            [],
            "GET /subscribe",
        )
        for query in ["", "user=51", "user=app:51", "topic=orders/52/7", "topic=orders/5*", "topic=orders&user=51"]:
            assert activity(node, query, "kind user address topic status reason count read write request") == [row]
        for query in ["user=5", "topic=orders/51/7", "topic=order", "topic=orders&user=52"]:
            assert activity(node, query) == []
        for typo in ["/subscribe?topic=orders/51/*?access_token=", "/orders/subscribe/a&access_token="]:
            assert node.request("GET", typo + token).status == 401
        assert token[:20] not in node.request("GET", "/admin/activity", token=ADMIN).body.decode()
        assert [node.request("GET", "/admin/activity", token=one).status for one in (None, token, BACKEND)] == [
            401,
            403,
            403,
        ]
        assert node.request("GET", "/admin/activity?limit=0", token=ADMIN).status == 400


def test_a_refused_token_names_its_user_only_if_its_signature_is_good(home):
    with start(home) as node:
        path = "/subscribe?topic=orders/51/*"
        expired = make_token("a+b@shop", exp=1_700_000_000, read=["orders/51/*"])
        reason = "The token expired at 2023-11-14T22:13:20.000Z"
        assert node.request("GET", path, token=expired).json["error"] == reason
        Socket(node, path=f"/ws?access_token={expired}")
        assert Socket(node)("auth", token=expired) == 401
        assert activity(node, "user=a%2Bb@shop", "request reason read") == [
            (sent, reason, ["orders/51/*"]) for sent in ["ws:auth", "GET /ws", "GET /subscribe"]
        ]
        node.request("GET", path, token=make_token("52", nbf=4_000_000_000))
        assert activity(node, "user=52") == [("refused", "app:52", "orders/51/*", 401)]
        node.request("GET", path, token=customer("53").rpartition(".")[0] + "." + expired.rpartition(".")[2])
        assert activity(node, "user=53") == []
        assert (None, None) in activity(node, "topic=orders/51/1", "user read")
        login = Connection(node).token("alice", SECRET)
        node.advance_clock(7200)
        node.request("GET", path, token=login)
        assert activity(node, "user=alice") == [("refused", "alice", "orders/51/*", 401)]


def test_refusals_from_any_shard_keep_their_user_and_key(home):
    with start(home) as node:
        http, socket = Connection(node), Socket(node, customer("ws"))
        http.send(
            b"".join(encode_request("PUT", f"/orders/key/{key}", {"value": SECRET}, customer(key)) for key in KEYS)
        )
        for key in KEYS:
            assert http.read().json["error"].endswith(f"(topic orders/{key})")
            assert socket.reply("get", table="orders", key=key)["error"] == f"{NOT_IN_READ_LIST} (topic orders/{key})"
            assert sorted(activity(node, f"topic=orders/{key}", "user status read")) == [
                (f"app:{key}", 403, [f"orders/{key}/*"]),
                ("app:ws", 403, ["orders/ws/*"]),
            ]
        assert socket("subscribe", table="orders", keys=["ws/1", "ключ"]) == 403
        assert activity(node, "user=ws&limit=1", "topic request") == [("orders/ключ", "ws:subscribe")]
        http.expect(400, "PUT", "/orders/key/k", {SECRET: 1}, BACKEND)
        http.expect(400, "GET", f"/orders/key/k?{SECRET}=1", token=BACKEND)
        http.expect(404, "DELETE", "/orders/key/absent", token=BACKEND)
        assert activity(node, "user=shop", "status") == [(400,), (400,)]
        assert SECRET not in node.request("GET", "/admin/activity", token=ADMIN).body.decode()


def test_a_shared_connection_blames_no_earlier_user(home):
    with start(home) as node:
        http = Connection(node)
        http.expect(404, "GET", "/orders/key/alice/1", token=customer("alice"))
        for key in KEYS:
            for method, path, body in [("POST", "/orders/store", {key: 1}), ("GET", f"/orders/log/{key}", None)]:
                error = http.expect(403, method, path, body, customer(key)).json["error"]
                assert (error.endswith(f"(topic orders/{key})"), error.count("(topic")) == (True, 1)
            assert activity(node, f"user={key}", "topic") == [(f"orders/{key}",)] * 2
        http.expect(403, "PUT", "/file/x/y", b"text", customer("bob"))
        assert activity(node, "user=bob", "request") == [("PUT /file/x/y",)]
        http.expect(401, "POST", "/auth/admin", {"secret": "a wrong password"})
        http.expect(403, "GET", "/ws", headers=["Origin: x (topic orders/alice/1)", *UPGRADE])
        http.expect(413, "PUT", "/orders/key/long", headers=["Content-Length: 999999999"])
        assert (activity(node, "user=alice"), activity(node, "topic=orders/alice/*")) == ([], [])


def test_a_stream_shows_its_age_its_last_event_and_its_token(home):
    with start(home) as node:
        expiry = int(node.now()) + 3600
        stream = Stream(node, "/subscribe?topic=orders/51/*", make_token("51", exp=expiry, read=["orders/51/*"]))
        other = Stream(node, "/subscribe?topic=orders/52/7", customer("52"))
        write(node, "15/1")
        assert connections(node, "user=51", "topics last_event token_expires read") == [
            (["orders/51/*"], None, expiry * 1000, ["orders/51/*"])
        ]
        assert connections(node, "topic=orders/15/1") == []
        assert connections(node, "topic=orders/51/1") == [("app:51", ["orders/51/*"])]
        assert connections(node, "topic=orders/52*") == [("app:52", ["orders/52/7"])]
        node.advance_clock(10)
        before = node.now() - 1
        write(node, "51/1")
        assert stream.next() == ("Updated", "51/1")
        [(age_ms, last_event)] = connections(node, "user=51", "age_ms last_event")
        assert (age_ms >= 10_000, before <= last_event / 1000 <= node.now() + 1) == (True, True)
        other.close()


def test_a_stream_that_the_node_ends_is_recorded_once(home):
    with start(home) as node:
        streams = []
        for user, seconds in [("expires", 600), ("revoked", 9999)]:
            path = f"/subscribe?topic=orders/{user}/*"
            streams += [Stream(node, path, customer(user, seconds)), Socket(node, customer(user, seconds), path)]
        Stream(node, "/subscribe?topic=orders/leaves/*", customer("leaves")).close()
        assert node.request("POST", "/token/revoke", {"sub": "revoked"}, ADMIN).status == 200
        until(lambda: activity(node, names="count") == [(2,)], "the revocation is missing", node)
        node.advance_clock(601)
        until(lambda: not connections(node, "topic=orders"), "a stream is open", node)
        assert activity(node, names="kind topic count reason") == [
            ("ended", "orders/expires/*", 2, "The token expired, and the client had not renewed it"),
            ("ended", "orders/revoked/*", 2, "The token was revoked, or its login has ended"),
        ]


def test_a_slow_subscriber_lags_and_is_then_ended(home):
    with start(home) as node:
        stream = stall(node, "51")

        def is_ended():
            node.advance_clock(31)
            return len(activity(node)) == 2

        until(is_ended, "the listener is not ended", node)
        assert [
            (kind, topic, "too slow" in reason)
            for kind, topic, reason in activity(node, "user=51", "kind topic reason")
        ] == [("ended", "orders/51/*", True), ("lagged", "orders/51/*", True)]
        stream.close()


def test_a_stream_that_is_told_to_come_back_later_is_a_refusal(home):
    with start(home, "--rate", "1/h", "--trusted-proxy", "127.0.0.1") as node:

        def is_refused():
            Stream(node, "/subscribe?topic=orders/51/*", customer("51"), ["X-Forwarded-For: 203.0.113.9"]).close()
            return activity(node, names="user address topic status")

        assert until(is_refused, "no stream is refused", node) == [("app:51", "203.0.113.9", "orders/51/*", 429)]


def test_a_page_of_a_wrong_origin_is_recorded_and_logged_once_a_minute(home):
    with start(home) as node:
        path, wrong = "/subscribe?topic=orders/51/*", "Origin: https://www.shop.example"
        assert Stream(node, path, customer("51"), [f"Origin: {SHOP}"]).reply.headers["timing-allow-origin"] == SHOP
        node.request("GET", "/needletail.js", headers=["Origin: https://proxy.example", "Sec-Fetch-Site: same-origin"])
        assert activity(node) == []
        assert "timing-allow-origin" not in Stream(node, path, customer("51"), [wrong]).reply.headers
        for _ in range(5):
            node.request("OPTIONS", path, headers=[wrong, "Access-Control-Request-Method: GET"])
        assert node.request("GET", channels.PATH, headers=[wrong, *UPGRADE]).status == 403
        reason = "A page of the origin https://www.shop.example may not connect: add it to --cors-origin"
        assert set(activity(node, names="user topic status count reason")) == {
            ("app:51", "orders/51/*", None, 1, reason),
            (None, "orders/51/*", None, 5, reason),
            (None, None, 403, 1, reason),
        }
        # A new minute may begin meanwhile.
        assert node.log().count("warn origin refused origin=https://www.shop.example") in (1, 2)


def test_pusher_and_redis_clients_are_found_too(home):
    with start(home) as node:
        client = channels.Client(node)
        client.sign_in("51")
        client.join("private-orders.51")
        assert client.refusal({"channel": "private-orders.52", "auth": "wrong"}) == 401
        assert activity(node, "user=51") == [("refused", "pusher:51", "pusher/private-orders.52", 401)]
        assert connections(node, "topic=pusher/private-orders.51", "user") == [("pusher:51",)]
        Connection(node).token("alice", SECRET)
        redis = Redis(node)
        redis("AUTH", "alice", SECRET)
        for key in KEYS:
            with suppress(Refusal):
                redis("SET", key, SECRET)
        [(command, reason, count)] = activity(node, "user=alice", "request reason count")
        assert (command, reason.split()[0], count) == ("SET", "NOPERM", len(KEYS))


def test_a_flood_of_refusals_pushes_out_no_other_row(home):
    with start(home) as node:
        node.request("GET", "/subscribe?topic=orders/52/*", token=customer("51"))
        node.request("GET", "/subscribe?topic=orders/53/*", token=customer("53", -1))
        node.request("OPTIONS", "/subscribe?topic=orders/54/*", headers=["Origin: https://wrong.example"])
        stall(node, "55").close()
        before = set(activity(node))
        # The anonymous flood has the address of the page.
        for token, status in [(customer("mallory"), 403), (None, 401)]:
            http = Connection(node)
            for batch in range(1000):
                http.send(
                    b"".join(
                        encode_request("GET", f"/subscribe?topic=orders/{batch}-{one}", token=token)
                        for one in range(100)
                    )
                )
                assert {http.read().status for _ in range(100)} == {status}
            counts = [
                count
                for of, count, topic in activity(node, names="status count topic")
                if of == status and "*" not in (topic or "")
            ]
            assert (len(counts), sum(counts)) == (7, 100_000)
        assert (len(before), before <= set(activity(node))) == (4, True)


def test_the_log_level_changes_while_the_node_runs(home):
    with start(home) as node:
        admin, clients = Redis(node), [Connection(node) for _ in range(4)]
        admin("AUTH", "admin", SECRET)

        def logged():
            before = len(node.log())
            for http in clients:
                http.expect(403, "GET", "/subscribe?topic=orders/52/*", token=customer("51"))
            return node.log()[before:].count("(topic orders/52/*)")

        assert (admin("CONFIG", "GET", "loglevel")[1], logged()) == ("info", 0)
        admin("CONFIG", "SET", "loglevel", "debug")
        until(lambda: logged() == len(clients), "an open connection is not logged", node)
        with suppress(Refusal):
            admin("CONFIG", "SET", "loglevel", "loud")
        assert admin("CONFIG", "GET", "loglevel")[1] == "debug"
        admin("CONFIG", "SET", "loglevel", "warning")
        assert (admin("CONFIG", "GET", "loglevel")[1], logged()) == ("warn", 0)


def test_the_history_has_what_happened_before_anybody_looked(home):
    with start(home) as node:
        started = node.now()
        node.advance_clock(3600)
        write(node, "second")
        points = node.request("GET", "/metrics?history=1").json["points"]
        assert (points[0]["time"] / 1000 <= started + 1, points[0]["keys"], points[-1]["keys"]) == (True, 0, 2)


def test_a_cluster_answers_for_all_its_nodes(home):
    with Spread(binary(), home, 3, *PRIVATE, env={"JWT_SECRET": SIGNING_KEY}) as cluster:
        first = cluster.nodes[0]
        assert first.request("PUT", "/money", {"consistency": "strong"}, ADMIN).status == 200
        write(first, "first")
        streams = [Stream(node, "/subscribe?topic=orders/51/*", customer("51")) for node in cluster.nodes]
        for table in ["orders", "money"]:
            for node in cluster.nodes:
                answer = node.request("PUT", f"/{table}/key/first", {"value": 1}, customer("51"))
                assert answer.json["error"].endswith(f"(topic {table}/first)")
            assert sorted(activity(first, f"user=51&topic={table}", "node read")) == sorted(
                (node.address, ["orders/51/*"]) for node in cluster.nodes
            )
        times = activity(first, "user=51", "time")
        assert activity(first, "user=51&limit=2", "time") == sorted(times, reverse=True)[:2]
        assert len(connections(first, "all=1&user=51")) == len(streams)
        cluster.nodes[2].kill()
        assert first.request("GET", "/admin/activity", token=ADMIN).json["silent"] == [cluster.nodes[2].address]
