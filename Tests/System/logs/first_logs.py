"""The ways to make a log. Each returns None once the log has one entry, and otherwise the `Refused` that it got."""

from collections import namedtuple
from contextlib import closing

from harness.members import ADMIN, LONG_TIMEOUT_S, log_in
from harness.resp import Redis, Refusal
from harness.subscribers import Socket, make_token

#: `login` has the arguments of AUTH.
Caller = namedtuple("Caller", "node token login")


def as_user(node):
    return Caller(node, log_in(node, "alice", "her secret"), ["alice", "her secret"])


def as_admin(node):
    return Caller(node, log_in(node, "admin", ADMIN), [ADMIN])


def as_backend(node):
    """Redis' protocol has no backends, so it is the admin there."""
    return Caller(node, make_token("backend", needletail="backend", read=["*"], write=["*"]), [ADMIN])


class Refused(namedtuple("Refused", "status text")):
    """Over Redis' protocol, the status is the first word of the error."""

    def check(self, status, text):
        if self.status not in (status, "ERR") or text not in self.text:
            raise AssertionError(f"{self} is not {status} with {text}")

    def check_forbidden(self):
        assert self.status in (401, 403, "NOPERM")


def over_http(caller, method, path, body):
    reply = caller.node.request(method, path, body, caller.token)
    if reply.status < 300:
        return None
    is_json = "json" in reply.headers.get("content-type", "")
    return Refused(reply.status, reply.json["error"] if is_json else reply.body.decode())


def over_redis(caller, table, *commands):
    with closing(Redis(caller.node, LONG_TIMEOUT_S)) as redis:
        redis("AUTH", *caller.login)
        try:
            redis.pipeline(("SELECT", table), *commands)
        except Refusal as error:
            return Refused(str(error).split()[0], str(error))
    return None


def by_append(caller, table, key):
    return over_http(caller, "POST", f"/{table}/append/{key}", {"value": 1})


def by_batch(caller, table, key):
    reply = caller.node.request("POST", f"/{table}/append", {"keys": [key], "value": 1}, caller.token)
    if reply.status != 200:
        return Refused(reply.status, reply.json["error"])
    error = reply.json["errors"].get(key)
    return error and Refused(error["status"], error["error"])


def by_durable_streams(caller, table, key):
    return over_http(caller, "PUT", f"/{table}/log/{key}", [1])


def by_websocket(caller, table, key):
    with closing(Socket(caller.node, caller.token, timeout=LONG_TIMEOUT_S)) as socket:
        reply = socket.reply("append", table=table, key=key, value=1)
    return None if reply["status"] == 201 else Refused(reply["status"], reply["error"])


def by_xadd(caller, table, key):
    return over_redis(caller, table, ("XADD", key, "*", "n", 1))


def by_multi(caller, table, key):
    return over_redis(caller, table, ("MULTI",), ("XADD", key, "*", "n", 1), ("EXEC",))


def by_script(caller, table, key):
    return over_redis(caller, table, ("EVAL", "return redis.call('XADD', KEYS[1], '*', 'n', 1)", 1, key))


def by_xgroup(caller, table, key):
    """Its first command makes a log without entries."""
    create = ("XGROUP", "CREATE", key, "group", "$", "MKSTREAM")
    return over_redis(caller, table, create, ("XADD", key, "NOMKSTREAM", "*", "n", 1))


def by_restore(caller, table, key):
    with closing(caller.node.connect()) as redis:
        dump = redis.pipeline(("DEL", "dumped"), ("XADD", "dumped", "*", "n", 1), ("DUMP", "dumped"))[-1]
    return over_redis(caller, table, ("RESTORE", key, 0, dump.encode(errors="surrogateescape")))


#: MOVE and COPY are missing, because they can only write to Redis' databases.
CLUSTER_WAYS = [by_append, by_batch, by_durable_streams, by_websocket, by_xadd, by_multi, by_xgroup]
WAYS = [*CLUSTER_WAYS, by_script, by_restore]
