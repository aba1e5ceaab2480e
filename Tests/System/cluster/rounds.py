"""What Redis' databases keep through one fault at a time. The logs of other tables, and strong tables, are in ../history.

In a round clients write, delete and count on all nodes while one fault strikes. Afterwards every node must have the
same records, every acknowledged write, and no key whose deletion was acknowledged. A counter that all nodes increment
must then give no number twice. A subscriber on each node must get no event twice, and end with the true records. Long
collections that all nodes change must end equal. Clients of all nodes also append to an eventual log, push jobs, pop
them and count, with WAIT 1. If the fault hits a minority, no confirmed entry or job may be lost, and no confirmed count
may come twice or go back.

`half-cut` parts just two nodes. `cut-link` parts the two oldest, and the map must come to rest meanwhile. With `full-disk`
the other nodes must read what they write. Partitions need network namespaces, a full disk needs root, and power cuts need
loop devices too. A fault that this machine does not allow is left out.
"""

import json
import random
import signal
import threading
import time
from contextlib import ExitStack, closing, suppress

from cluster.copies import Copies
from cluster.jobs import Jobs
from cluster.logs import Appender, Appends
from cluster.redis_collections import Collections
from cluster.spread import Mover, map_of
from harness import SEED
from harness.members import LONG_TIMEOUT_S, Member, Redis, await_replication, eventually, parallel_map
from harness.network import has_network
from harness.resp import Refusal
from harness.strong import make_strong
from harness.subscribers import Stream

FAULTS = ["kill", "freeze", "partition", "half-cut", "wipe", "restart", "kill-all", "power", "power-all"]
SPREAD_FAULTS = [
    "kill",
    "partition",
    "full-disk",
    "cut-link",
    "kill-two",
    "freeze",
    "half-cut",
    "restart",
    "wipe",
    "kill-all",
]
# What WAIT has confirmed survives these.
MINORITY_FAULTS = ["kill", "partition", "half-cut", "wipe", "restart", "power"]
SHARED = [f"shared{number}" for number in range(20)]


class Writer:
    """A client of one node. `allowed` has what each of its own keys may hold: more than one value after a
    write without a reply, or just before a power cut."""

    def __init__(self, node, seed, collections, jobs, appends, copies, pause_s):
        self.pause_s, self.copies = pause_s, copies
        self.collections, self.jobs, self.appends = collections, jobs, appends
        self.node, self.random = node, random.Random(seed)
        self.allowed, self.count, self.may_lose = {}, 0, False
        self.is_running = False

    def start(self):
        self.is_running = True
        self.threads = [
            threading.Thread(target=self.repeat, args=task, daemon=True)
            for task in [
                (self.write, Redis),
                (self.contend, Redis),
                (self.collections.change, Redis),
                (self.jobs.step, Redis),
                (self.appends.append, Appender),
                *([(self.copies.step, Appender)] if self.copies else []),
            ]
        ]
        for thread in self.threads:
            thread.start()

    def stop(self):
        self.is_running = False
        for thread in self.threads:
            thread.join()

    def close(self):
        """After a failure nobody waits for the threads, because a client may hang on its node."""
        self.is_running = False

    def repeat(self, step, client):
        while self.is_running:
            try:
                with closing(client(self.node)) as redis:
                    while self.is_running:
                        step(redis)
                        time.sleep(self.pause_s)
            except (OSError, Refusal):
                time.sleep(0.1)

    def write(self, redis):
        # The range moves on, so a lost write is not hidden by a later one.
        key = f"{self.node.name}-{self.count // 3 + self.random.randrange(30)}"
        value = self.random.choices([None, f"{self.count}", f"{self.count:5000}"], [6, 13, 1])[0]
        before = self.allowed.get(key, {None})
        self.allowed[key] = before | {value}
        try:
            has_changed = redis("SET", key, value) if value else redis("DEL", key)
        except Refusal as refusal:
            if not str(refusal).startswith("CLUSTERDOWN"):
                raise
            # A minority refuses DEL, and that must change nothing.
            self.allowed[key] = before
            return
        if not has_changed:
            # After a power cut a node can lack its own write until the others return it. DEL answers 0 then.
            self.allowed[key] = before
        elif not self.may_lose:
            self.allowed[key] = {value}
        self.count += 1

    def contend(self, redis):
        key, other = self.random.sample(SHARED, 2)
        redis(
            *self.random.choice(
                [
                    ("SET", key, self.count),
                    ("DEL", key),
                    ("INCR", key),
                    ("MGET", key, other),
                    ("MSET", key, 1, other, 2),
                    ("SET", key, 7, "PX", 50),
                    ("COPY", key, other, "REPLACE"),
                ]
            )
        )


class Subscriber:
    """Keeps a copy of the eventual table from the events of one node, and resumes as a browser does."""

    def __init__(self, node, token):
        self.node, self.token, self.id = node, token, None
        self.values, self.last, self.repeated, self.count = {}, {}, [], 0
        self.is_running = True
        threading.Thread(target=self.run, daemon=True).start()

    def close(self):
        """The thread ends with its stream."""
        self.is_running = False

    def run(self):
        while self.is_running:
            with (
                suppress(OSError, AssertionError),
                closing(
                    Stream(
                        self.node,
                        "/default/subscribe?prefix=node&prefix=shared",
                        self.token,
                        last_id=self.id,
                        timeout=LONG_TIMEOUT_S,
                    )
                ) as stream,
            ):
                for fields in stream.blocks:
                    self.take(fields)
            time.sleep(0.2)

    def take(self, fields):
        self.id = fields.get("id", self.id)
        if fields.get("event") == "reset":
            self.values = {}
        if "event" in fields:
            self.last = {}
        elif "data" in fields:
            event = json.loads(fields["data"])
            key, record = event["key"], event.get("value")
            # Only its own node writes such a key, so no two records of it are equal.
            if record and key not in SHARED and self.last.get(key) == record:
                self.repeated.append(event)
            self.last[key], self.values[key] = record, record and int(record["value"])
            self.count += 1

    def check(self, keys):
        def wrong():
            return [
                (key, self.values.get(key), value)
                for key, value in zip(keys, self.node.redis("MGET", *keys))
                if self.values.get(key) != (value and int(value))
            ]

        with suppress(AssertionError):
            eventually(lambda: not wrong(), "")
        assert (self.node.name, wrong(), self.repeated) == (self.node.name, [], [])


def cut_power(writers, nodes, seconds):
    """An eventual write must survive once a node with power has it, or once its second is synced."""
    for writer in writers:
        writer.may_lose = True
    await_replication(nodes)
    if len(writers) == len(nodes):
        time.sleep(2)
    parallel_map(Member.cut_power, [writer.node for writer in writers])
    time.sleep(seconds)
    for writer in writers:
        writer.stop()
        writer.may_lose = False
        writer.node.start()
        writer.start()


def cut_link(nodes, seconds):
    """Each of the two oldest nodes is then the oldest that it sees, and both see a majority."""
    first, second, witness = sorted(nodes, key=lambda node: node.joined_at)[:3]

    def rests():
        number = map_of(witness)["number"]
        time.sleep(max(seconds, 4))
        # Maps are strong writes too. On a slow machine, these give each planner its turn.
        with closing(Redis(witness)) as redis:
            redis("SELECT", 9)
            for turn in range(10):
                with suppress(Refusal):
                    redis("SET", f"turn{turn}", 1)
        return map_of(witness)["number"] == number

    first.cut([second])
    eventually(
        lambda: first.alive_count() < len(nodes) > second.alive_count(), "a node that is cut off counts as alive"
    )
    eventually(rests, "the map keeps changing while one link is cut")
    first.cut([second], "del")


def fill_disk(victim, others, seconds, copies):
    def is_full():
        # This uses up the space that the journals have reserved. Every node has the table.
        with closing(Redis(others[0])) as redis, suppress(Refusal):
            redis.pipeline(("SELECT", 1), *[("SET", f"pad{number}", "x" * 100_000) for number in range(10)])
        return victim.request("GET", "/ready").status == 503 or time.sleep(0.2)

    with victim.full_disk():
        eventually(is_full, f"{victim.name} stays ready with a full disk")
        keys = [eventually(lambda: copies.put(others[0]), "the other nodes take no writes") for _ in range(60)]
        for node in others:
            eventually(
                lambda: all(node.request("GET", f"/counted/key/{key}").status == 200 for key in keys),
                f"{node.name} does not find new records while the disk of {victim.name} is full",
            )
        time.sleep(seconds)


def strike(fault, writer, writers, nodes, seconds, copies):
    victim = writer.node
    others = [node for node in nodes if node is not victim]
    if fault == "freeze":
        victim.signal(signal.SIGSTOP)
        time.sleep(seconds)
        victim.signal(signal.SIGCONT)
    elif fault in ["partition", "half-cut"]:
        parted = others if fault == "partition" else others[:1]
        victim.cut(parted)
        time.sleep(seconds)
        with writer.jobs.healing(victim):
            victim.cut(parted, "del")
    elif fault == "cut-link":
        cut_link(nodes, seconds)
    elif fault == "full-disk":
        fill_disk(victim, others, seconds, copies)
    elif fault in ["power", "power-all"]:
        cut_power([writer] if fault == "power" else writers, nodes, seconds)
    elif fault == "wipe":
        # A write that has not left its node is lost with the disk. Under a map, any node's clients write there.
        resting = writers if copies else [writer]
        parallel_map(Writer.stop, resting)
        await_replication(nodes)
        if copies:
            copies.await_all()
        victim.wipe()
        time.sleep(seconds)
        victim.start(others[0])
        victim.joined_at = time.monotonic()
        parallel_map(Writer.start, resting)
    else:
        victims = nodes if fault == "kill-all" else [victim, others[-1]] if fault == "kill-two" else [victim]
        parallel_map(Member.drain if fault == "restart" else Member.kill, victims)
        time.sleep(seconds)
        for node in victims:
            node.start()


def compare(nodes, writers, subscribers):
    allowed = {key: values for writer in writers for key, values in writer.allowed.items()}
    keys, wrong = [*allowed, *SHARED], []

    def agree():
        wrong.clear()
        for key, *values in zip(keys, *[node.redis("MGET", *keys) for node in nodes]):
            if len(set(values)) > 1 or values[0] not in allowed.get(key, values):
                wrong.append(" ".join(f"{key} is {values}, allowed {allowed.get(key)}".split()))
        return not wrong or time.sleep(0.3)

    try:
        eventually(agree, "")
    except AssertionError:
        raise AssertionError(f"{len(wrong)} keys are wrong: {wrong[:5]}") from None
    for subscriber in subscribers:
        subscriber.check(keys)
    for node in nodes:
        eventually(
            lambda: node.request("GET", "/metrics").json["queue_size"] == 0,
            f"the engine does not store the changes of {node.name}",
        )
    counts = sorted(parallel_map(lambda node: node.redis("INCR", "rounds"), nodes * 3))
    assert counts == list(range(counts[0], counts[0] + 3 * len(nodes)))


def chosen_faults(config, known):
    """Those of --faults, or else all."""
    given = config.getoption("faults")
    names = given.split(",") if given else known
    assert set(names) <= set(known), f"this test has only these faults: {','.join(known)}"
    return names


def disk_kind_for(faults):
    if any("power" in fault for fault in faults):
        return "ext4"
    return "tmpfs" if "full-disk" in faults else None


def allowed_faults(faults, nodes):
    has_disks = all(node.disk for node in nodes)
    allows = {
        "partition": has_network(),
        "half-cut": has_network(),
        "cut-link": has_network(),
        "power": has_disks,
        "power-all": has_disks,
        "full-disk": has_disks,
    }
    return [fault for fault in faults if allows.get(fault, True)]


def strike_in_rounds(subtests, nodes, faults, rounds, is_spread=False):
    """Each round is a subtest, and the first failure ends them. If the tables are spread, groups move during each fault."""
    faults = allowed_faults(faults, nodes)
    print("faults:", *faults[:rounds])
    dice, mover = random.Random(SEED), Mover(nodes) if is_spread else None
    # The longest fault outlasts an election, and the timeout of a request.
    lengths = [0.1, 1, 3, 6] + [12] * (rounds > 1)
    # `cut_link` writes to the strong table.
    admin = make_strong(nodes[0])
    collections, jobs = Collections(nodes, SEED), Jobs(nodes, SEED)
    appends = Appends(nodes, admin)
    # Six nodes have twice the clients, and pass half of their requests on.
    pause_s = 0.1 if mover else 0.02
    copies = mover and Copies(nodes, admin, SEED, nodes[0].command[0])
    writers = [Writer(node, dice.random(), collections, jobs, appends, copies, pause_s) for node in nodes]
    subscribers = [Subscriber(node, admin) for node in nodes]

    def write_some():
        for writer, count in [(writer, writer.count) for writer in writers]:
            eventually(lambda: writer.count > count + 20, f"{writer.node.name} takes no writes")
        jobs.confirm_some()

    def play(fault, victim, seconds):
        notes = []
        jobs.begin()
        appends.begin()
        parallel_map(Writer.start, writers)
        write_some()
        if mover:
            copies.begin()
            mover.begin(dice)
            time.sleep(dice.random() * 2)
        strike(fault, victim, writers, nodes, seconds, copies)
        parallel_map(Member.wait_ready, nodes)
        if mover:
            mover.finish()
            notes.append(f"{mover.moved} copies of groups have moved")
        write_some()
        parallel_map(Writer.stop, writers)
        await_replication(nodes)
        compare(nodes, writers, subscribers)
        collections.check()
        # WAIT does not cover an append that its node has passed on for another connection.
        appends.check(keeps_confirmed=fault in MINORITY_FAULTS and not mover)
        if copies:
            copies.check(awaits_status=rounds > 2)
            notes.append(copies)
        if fault in MINORITY_FAULTS:
            jobs.check()
            notes += [jobs, appends]
        print(
            *notes,
            f"so far {sum(w.count for w in writers)} writes and {sum(one.count for one in subscribers)} events",
            sep="; ",
        )

    with ExitStack() as clients:
        for client in filter(None, [*writers, *subscribers, copies]):
            clients.callback(client.close)
        for number in range(rounds):
            fault = faults[number] if number < len(faults) else dice.choice(faults)
            victim, seconds = dice.choice(writers), dice.choice(lengths)
            name, has_passed = f"round {number + 1}: {fault} {victim.node.name} for {seconds} s", False
            print(name, flush=True)
            with subtests.test(name):
                play(fault, victim, seconds)
                has_passed = True
            if not has_passed:
                break
