"""The ways to make requests wait. `trial` calls `begin`, revokes a credential, and then calls `release`."""

import signal
from collections import defaultdict
from contextlib import ExitStack, closing, contextmanager, suppress

from harness import until
from harness.http1 import encode_request
from harness.members import ADMIN, await_replication
from harness.node import freeze
from harness.resp import Redis, encoded
from revocation.protocols import HTTP, HTTP2, RESP, Exchange, send_all
from revocation.table import HASH, LEASE, LOCK, MAJORITY, MEMORY
from revocation.targets import NewRecord
from revocation.users import call, serials


def exchanges_of(attempts):
    return [attempt.exchange for attempt in attempts]


@contextmanager
def later_writes(attempts):
    """Sends the writes that the reads among these attempts must not show."""
    targets = [attempt.target for attempt in attempts if attempt.row.shows and attempt.target.later_write]
    with ExitStack() as stack:
        writes = [
            stack.enter_context(closing(Exchange(target.node, target.later_write, target.writer, target.names)))
            for target in targets
        ]
        send_all(writes)
        yield writes


def write_later(attempts):
    with later_writes(attempts) as writes:
        until(lambda: all(write.is_over() for write in writes), "a later write gets no reply")


class Wait(ExitStack):
    #: The value with which targets are created.
    value = "earlier"

    def __init__(self, node, admin):
        super().__init__()
        #: The node that gets the requests.
        self.node, self.admin = node, admin

    def suits(self, row):
        raise NotImplementedError

    def new_key(self):
        return f"key{next(serials):05}"

    def begin(self, attempts):
        """Sends the attempts' requests, so that they wait."""
        raise NotImplementedError

    def is_holding(self):
        """False if the wait may have ended before `release`."""
        return True

    def catch_up(self):
        """Returns when all nodes have what has been acknowledged."""

    def write_later(self, attempts):
        """Runs between the revocation and `release`."""
        write_later(attempts)

    def release(self, attempts):
        raise NotImplementedError


class Locks(ExitStack):
    """Scripts that keep keys locked until they are killed."""

    #: MONITOR shows its first command, which runs once all keys are locked.
    SCRIPT = "redis.call('EXISTS', KEYS[1]) while true do end"

    def __init__(self, node):
        super().__init__()
        self.node, self.scripts = node, []
        # Otherwise Redis commands would get -BUSY after five seconds, and wait no longer.
        self.connect()("CONFIG", "SET", "lua-time-limit", 600_000)

    def connect(self, secret=ADMIN):
        redis = self.enter_context(closing(Redis(self.node)))
        redis("AUTH", secret)
        return redis

    def hold(self, keys, table=None, api_key=None):
        """Returns when the keys are locked. They are in a table, or in the private space of the API key."""
        script = self.connect(api_key or ADMIN)
        if table:
            script("SELECT", table)
        with closing(self.connect()) as monitor:
            monitor("MONITOR")
            script.send_only(("EVAL", self.SCRIPT, len(keys), *keys))
            until(lambda: ' lua] "EXISTS"' in monitor.reply(), "the script does not begin")
        self.scripts.append(script)

    def release(self):
        self.connect()("SCRIPT", "KILL")
        for script in self.scripts:
            assert b"killed" in script.line()


class KeyLock(Wait):
    """A script has locked the request's key."""

    def suits(self, row):
        return LOCK in row.waits

    def locking_node(self):
        return self.node

    def begin(self, attempts):
        keys = defaultdict(list)
        for attempt in attempts:
            target = attempt.target
            keys[target.table, None if target.table else target.user.spare].append(target.locked_key)
        self.locks = self.enter_context(Locks(self.locking_node()))
        for (table, api_key), locked in keys.items():
            self.locks.hold(locked, table, api_key)
        # A lock serves its queue in order. So a later write must be in it before the read that could show it.
        self.enter_context(later_writes(attempts))
        send_all(exchanges_of(attempts))

    def write_later(self, attempts):
        """Those writes are in the queue already."""

    def release(self, attempts):
        self.locks.release()


class EarlierRequest(Wait):
    """An earlier request has paused the connection: a batch or an MGET, which waits for a locked key."""

    def suits(self, row):
        request = row.request
        # Inside MULTI, the MGET would only be queued.
        is_plain_command = isinstance(request, RESP) and request.table == "notes" and len(request.commands) == 1
        return type(request) is HTTP or is_plain_command

    def begin(self, attempts):
        gate = self.new_key()
        self.locks = self.enter_context(Locks(self.node))
        self.locks.hold([gate], "notes")
        self.locks.hold([gate], "inbox")
        batch = encode_request("POST", "/inbox/append", {"keys": [gate], "value": 0}, self.admin.token)
        mget = encoded("MGET", *[gate + suffix for suffix in ("", "-b", "-c", "-d", "-e", "-f")])
        send_all(exchanges_of(attempts), lambda one: (mget if isinstance(one.request, RESP) else batch) + one.data)

    def release(self, attempts):
        self.locks.release()
        # The earlier request's reply is of no interest.
        for attempt in attempts:
            link = attempt.exchange.link
            read_reply = link.reply if isinstance(link, Redis) else link.read
            with suppress(ConnectionError):
                read_reply()


class LastByte(Wait):
    """The request lacks its last byte. If it has a body, the node has seen all of its head."""

    def suits(self, row):
        return True

    def begin(self, attempts):
        send_all(exchanges_of(attempts), lambda one: one.data[:-1])

    def release(self, attempts):
        for attempt in attempts:
            with suppress(ConnectionError):
                attempt.exchange.link.send(attempt.exchange.data[-1:])


class ClientMemory(Wait):
    """The reply is long, and the admin's unfinished uploads have taken the memory for it."""

    value = "x" * 100_000
    #: Together they exceed the node's --client-memory. Each is shorter than a reply, so they leave no gap for one.
    UPLOADS, UPLOAD_BYTES = 200, 60_000

    def suits(self, row):
        # HTTP/2 copies a body into client memory, so such a request is refused at once.
        return MEMORY in row.waits and not (isinstance(row.request, HTTP2) and row.request.body)

    def begin(self, attempts):
        self.uploads = self.enter_context(ExitStack())
        request = HTTP("PUT /notes/key/upload", "x" * self.UPLOAD_BYTES)
        for _ in range(self.UPLOADS):
            upload = self.uploads.enter_context(closing(Exchange(self.node, request, self.admin, {})))
            send_all([upload], lambda one: one.data[:-1])
        send_all(exchanges_of(attempts))

    def release(self, attempts):
        self.uploads.close()


class PasswordHashes(Wait):
    """The request needs a password hash, and other logins are before it in the queue."""

    LOGINS = 3

    def suits(self, row):
        return HASH in row.waits

    def begin(self, attempts):
        login = HTTP("POST /auth/KEY", {"secret": "a long secret"})
        for _ in range(self.LOGINS):
            self.last_login = Exchange(self.node, login, self.admin, {"KEY": self.new_key()})
            self.callback(self.last_login.close)
            send_all([self.last_login])
        send_all(exchanges_of(attempts))

    def is_holding(self):
        return not self.last_login.is_over()

    def release(self, attempts):
        """The queue empties by itself."""


def await_guards(cluster, admin):
    """A node applies changes of guards, such as revocations, in one order with appends."""
    for node in cluster.nodes:
        call(node, admin.token, "POST", "/inbox/append/caught-up", {"value": 0})


def await_refusal(token, *nodes):
    """An eventual table obeys a revocation only once its node has heard of it."""
    for node in nodes:
        until(lambda: node.request("GET", "/hooks", None, token).status == 401, "the revocation does not spread")


class ForwardedKey(KeyLock):
    """The node forwards the request to the replica of its key, where a script has locked that key."""

    #: It gives all keys of a table the same replicas.
    TAG = "{tag}"

    def __init__(self, cluster, admin, table):
        super().__init__(cluster.non_holders(self.TAG, table)[0], admin)
        self.cluster, self.table = cluster, table
        self.replica = cluster.holders(self.TAG, table)[0]

    def suits(self, row):
        # A hold is not forwarded: the subscriber's own node creates its record.
        return super().suits(row) and row.target.table == self.table and row.target is not NewRecord

    def new_key(self):
        return self.TAG + super().new_key()

    def locking_node(self):
        return self.replica

    def write_later(self, attempts):
        await_refusal(attempts[0].user.token, self.node, self.replica)

    def catch_up(self):
        await_guards(self.cluster, self.admin)


class Majority(Wait):
    """The node's engine is frozen. So the request can't reach a majority, and the node hears of no revocation."""

    def __init__(self, cluster, admin, node):
        super().__init__(node, admin)
        self.cluster = cluster

    def suits(self, row):
        return MAJORITY in row.waits

    def catch_up(self):
        await_guards(self.cluster, self.admin)

    def begin(self, attempts):
        freeze(self.node.engine_pid())
        self.callback(self.node.signal_engine, signal.SIGCONT)
        send_all(exchanges_of(attempts))

    def release(self, attempts):
        self.node.signal_engine(signal.SIGCONT)


class WriteLease(Wait):
    """Another node has the write lease, and does not hand it over while a script runs there."""

    def __init__(self, cluster, admin, leader, node):
        super().__init__(node, admin)
        self.cluster, self.leader = cluster, leader

    def suits(self, row):
        return LEASE in row.waits

    def catch_up(self):
        await_replication(self.cluster.nodes)

    def begin(self, attempts):
        self.leader.redis("INCR", "takes-the-lease")
        self.locks = self.enter_context(Locks(self.leader))
        self.locks.hold([self.new_key()], "default")
        send_all(exchanges_of(attempts))

    def write_later(self, attempts):
        await_refusal(attempts[0].user.token, self.node)

    def release(self, attempts):
        self.locks.release()
