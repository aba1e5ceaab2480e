"""Prefixes and the admin's list of connections, across nodes."""

import signal
from contextlib import closing

from cluster.promises import BRIEF, log_in, settle
from cluster.strong import make_strong
from harness.http1 import Connection, request
from harness.members import ADMIN, eventually


@BRIEF.append
def a_delete_by_prefix_reaches_every_node_and_a_strong_table_refuses_it(nodes, spare):
    admin = make_strong(nodes[0])
    nodes[0].expect(200, "POST", "/swept/store", {f"{n % 2}/{n}": n for n in range(2000)}, admin)
    settle(nodes)
    deleted = nodes[1].expect(200, "DELETE", "/swept/keys?prefix=0/", token=admin)
    assert deleted.json == {"deleted": 1000}
    seen = [f"X-Needletail-Token: {deleted.headers['x-needletail-token']}"]
    assert [node.ask("GET", "/swept/count", headers=seen).json for node in nodes] == [{"count": 1000}] * 3
    nodes[0].expect(201, "PUT", "/db9/key/swept/1", {"value": 1}, admin)
    nodes[1].expect(409, "DELETE", "/db9/keys?prefix=swept/", token=admin)
    assert nodes[2].ask("GET", "/db9/count?prefix=swept/").json == {"count": 1}
    nodes[0].expect(200, "DELETE", "/db9/key/swept/1", token=admin)


@BRIEF.append
def the_admin_sees_and_closes_connections_of_other_nodes_and_learns_which_are_silent(nodes, spare):
    here, there, frozen = nodes
    admin = log_in(here, "admin", ADMIN)

    def listed(query="?all=1"):
        return here.expect(200, "GET", "/admin/connections" + query, token=admin).json

    def watchers(answer):
        return [row for row in answer["connections"] if row["topics"] == ["far/away/*"]]

    with closing(Connection(there)) as stream:
        stream.send(request("GET", "/far/subscribe?prefix=away/"))
        head = stream.head()
        (row,) = eventually(lambda: watchers(listed()), "the stream of another node is not listed")
        assert [row["node"], watchers(listed(""))] == [there.address, []]
        here.expect(404, "DELETE", f"/admin/connections/127.0.0.1:1?node={there.address}", token=admin)
        here.expect(200, "DELETE", f"/admin/connections/{row['address']}?node={there.address}", token=admin)
        try:
            list(stream.lines(head))
        except ConnectionError:
            pass
    eventually(lambda: listed()["silent"] == [], "a node stays silent")
    frozen.signal(signal.SIGSTOP)
    try:
        assert frozen.address in listed()["silent"]
        here.expect(503, "DELETE", f"/admin/connections/127.0.0.1:1?node={frozen.address}", token=admin)
    finally:
        frozen.signal(signal.SIGCONT)
    settle(nodes)
