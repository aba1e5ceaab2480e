"""Consumers of a Redis stream on three nodes."""

from contextlib import closing

from harness.members import Redis, await_replication, eventually


def connect(node, database):
    redis = Redis(node)
    redis("SELECT", database)
    return closing(redis)


def share_entries(nodes, database):
    """All nodes add entries of several pages, and take them in one group."""
    with (
        connect(nodes[0], database) as first,
        connect(nodes[1], database) as second,
        connect(nodes[2], database) as third,
    ):
        clients = [first, second, third]
        first("XGROUP", "CREATE", "orders", "g", "$", "MKSTREAM")
        added = [clients[n // 10 % 3]("XADD", "orders", "*", "n", f"{n:1000}") for n in range(60)]
        taken = [
            entry[0]
            for n, redis in enumerate(clients * 2)
            for entry in redis("XREADGROUP", "GROUP", "g", n % 3, "COUNT", 10, "STREAMS", "orders", ">")[0][1]
        ]
        assert taken == added
        assert second("XACK", "orders", "g", *added[:45]) == 45
        assert third("XAUTOCLAIM", "orders", "g", 0, 0, 0, "COUNT", 2, "JUSTID")[1] == added[45:47]
        assert first("XDEL", "orders", added[3]) == 1
        await_replication(nodes)
        for redis in clients:
            assert redis("XPENDING", "orders", "g") == [15, added[45], added[59], [["0", "2"], ["1", "3"], ["2", "10"]]]
            assert [entry[0] for entry in redis("XRANGE", "orders", "-", "+")] == added[:3] + added[4:]
        second.send_only(["XREAD", "BLOCK", 0, "STREAMS", "orders", "$"])
        eventually(lambda: "blocked_clients:1" in nodes[1].redis("INFO", "clients"), "the reader waits")
        new = third("XADD", "orders", "*", "n", 60)
        assert second.reply() == [["orders", [[new, ["n", "60"]]]]]
        first("DEL", "orders")
