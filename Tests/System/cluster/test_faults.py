"""Three real nodes with their engines: tries what a cluster promises, then harms the nodes under load.

In a round clients write, delete and count on all nodes while one fault strikes. Afterwards every node must have
the same records, every acknowledged write, and no key whose deletion was acknowledged. A counter that all nodes
increment must then give no number twice. Other clients use a strong table on all nodes, over RESP and HTTP, and the
history of each key must be linearizable. A subscriber on each node must get no event twice, and end with the
true records. Long collections that all nodes change must end equal. Idempotent producers append to a strong and an
eventual log: no confirmed entry may be lost or doubled, and no offset may name two entries. Clients of all nodes also push jobs, pop them and
count, with WAIT 1. If the fault hits a minority, no confirmed job may be lost, and no confirmed count may come twice or go back:

    Tests/System/cluster/faults.py in_rounds --faults partition,kill --rounds 10

With `--spread` there are six nodes with `--replicas 3`, the tables are spread, and groups move during each fault. Clients
also upload files. Whenever all nodes say "All is well.", their disks must have three copies of each file and counted record.
With more than two rounds, each one ends with a wait for that status, so that the next fault strikes a cluster that is well:

    Tests/System/cluster/faults.py --spread --rounds 10
    Tests/System/cluster/faults.py --spread in_rounds --faults full-disk

`half-cut` parts just two nodes. `cut-link` parts the two oldest, and the map must come to rest meanwhile. With `full-disk`
the other nodes must read what they write. Partitions need network namespaces, a full disk needs root, and power cuts need
loop devices too. A fault that this machine does not allow is left out.

With `--overlap`, which needs root, a seed chooses bursts of up to three faults at once. They include a wiped node, FORGET, a
full disk, and a flipped bit, a cut file or an older copy among the files of one member. No acknowledged strong write or
append may be lost or repeated, and the members must end equal. The cluster must heal by itself, or with the step that a
node names. No node may say "All is well." for 10 s in which it acknowledges nothing. `--spread` has five nodes here:

    Tests/System/cluster/faults.py --overlap --seed 7 --seconds 120
    Tests/System/cluster/faults.py --overlap --faults flip,cut,partition --files journal,raft-log
"""

import json
import random
import signal
import sys
import threading
import time
from contextlib import closing, contextmanager, nullcontext, suppress

import pytest

# The promises run in the order of these imports.
import cluster.administration  # noqa: F401
import cluster.bounds  # noqa: F401
import cluster.operation  # noqa: F401
import cluster.procedures  # noqa: F401
import cluster.streams  # noqa: F401
from cluster import overlap
from cluster.copies import Copies
from cluster.jobs import Jobs
from cluster.logs import Appender, Appends
from cluster.promises import BRIEF, LONG, MEASURED, settle
from cluster.redis_collections import Collections
from cluster.spread import SPREAD, Mover, map_of, spread_databases
from cluster.strong import Histories, Strong
from harness import SEED
from harness.listeners import Stream
from harness.machine import engine
from harness.members import PATIENCE_S, Member, Redis, eventually, together
from harness.network import has_network
from harness.node import binary
from harness.resp import Refusal

pytestmark = pytest.mark.usefixtures("network")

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

    def __init__(self, node, seed, histories, collections, jobs, appends, copies, pause_s):
        self.pause_s, self.copies = pause_s, copies
        self.collections, self.jobs, self.appends = collections, jobs, appends
        self.node, self.random, self.histories = node, random.Random(seed), histories
        self.allowed, self.count, self.may_lose = {}, 0, False

    def start(self):
        self.is_running = True
        self.threads = [
            threading.Thread(target=self.repeat, args=task, daemon=True)
            for task in [
                (self.write, Redis),
                (self.contend, Redis),
                (self.collections.change, Redis),
                (self.jobs.step, Redis),
                *[(self.agree, Strong)] * 2,
                (self.appends.append_strong, Appender),
                (self.appends.append_eventual, Appender),
                *([(self.copies.step, Appender)] if self.copies else []),
            ]
        ]
        for thread in self.threads:
            thread.start()

    def stop(self):
        self.is_running = False
        for thread in self.threads:
            thread.join()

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

    def agree(self, redis):
        self.histories.step(self.node, redis)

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
        threading.Thread(target=self.run, daemon=True).start()

    def run(self):
        while True:
            with (
                suppress(OSError, AssertionError),
                closing(
                    Stream(
                        self.node,
                        "/default/subscribe?prefix=node&prefix=shared",
                        self.token,
                        last_id=self.id,
                        timeout=PATIENCE_S,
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
    settle(nodes)
    if len(writers) == len(nodes):
        time.sleep(2)
    together(Member.cut_power, [writer.node for writer in writers])
    time.sleep(seconds)
    for writer in writers:
        writer.stop()
        writer.may_lose = False
        writer.node.start()
        writer.start()


def cut_link(nodes, seconds):
    """Each of the two oldest nodes is then the oldest that it hears, and both hear a majority."""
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
    eventually(lambda: first.hears() < len(nodes) > second.hears(), "a node that is cut off counts as alive")
    eventually(rests, "the map keeps changing while one link is cut")
    first.cut([second], "del")


def fill_disk(victim, others, seconds, copies):
    def is_full():
        # This uses up the room that the journals have reserved. Every node has the table.
        with closing(Redis(others[0])) as redis, suppress(Refusal):
            redis.pipeline(("SELECT", 1), *[("SET", f"pad{number}", "x" * 100_000) for number in range(10)])
        return victim.ask("GET", "/ready").status == 503 or time.sleep(0.2)

    with victim.full_disk():
        eventually(is_full, f"{victim.name} stays ready with a full disk")
        keys = [eventually(lambda: copies.put(others[0]), "the other nodes take no writes") for _ in range(60)]
        for node in others:
            eventually(
                lambda: all(node.ask("GET", f"/counted/key/{key}").status == 200 for key in keys),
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
        together(Writer.stop, resting)
        settle(nodes)
        if copies:
            copies.await_all()
        victim.wipe()
        time.sleep(seconds)
        victim.start(others[0])
        victim.joined_at = time.monotonic()
        together(Writer.start, resting)
    else:
        victims = nodes if fault == "kill-all" else [victim, others[-1]] if fault == "kill-two" else [victim]
        together(Member.drain if fault == "restart" else Member.kill, victims)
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
            lambda: node.ask("GET", "/metrics").json["queue_size"] == 0,
            f"the engine does not store the changes of {node.name}",
        )
    counts = sorted(together(lambda node: node.redis("INCR", "rounds"), nodes * 3))
    assert counts == list(range(counts[0], counts[0] + 3 * len(nodes)))


def faults_strike_in_rounds(nodes):
    has_disks = all(node.disk for node in nodes)
    allows = {
        "partition": has_network(),
        "half-cut": has_network(),
        "cut-link": has_network(),
        "power": has_disks,
        "power-all": has_disks,
        "full-disk": has_disks,
    }
    faults = [fault for fault in options.faults if allows.get(fault, True)]
    rounds = options.rounds if options.rounds is not None else 1 if options.brief else len(faults)
    print("faults:", *faults[:rounds])
    if not rounds:
        return
    seed, dice, mover = options.seed, random.Random(options.seed), Mover(nodes) if options.spread else None
    # The longest fault outlasts an election, and the patience of a strong request.
    lengths = [0.1, 1, 3, 6] + [12] * (rounds > 1)
    histories = Histories(nodes, seed)
    collections, jobs = Collections(nodes, seed), Jobs(nodes, seed)
    appends = Appends(nodes, histories.admin)
    # Six nodes have twice the clients, and pass half of their requests on.
    pause_s = 0.1 if mover else 0.02
    copies = mover and Copies(nodes, histories.admin, seed, nodes[0].command[0])
    writers = [Writer(node, dice.random(), histories, collections, jobs, appends, copies, pause_s) for node in nodes]
    subscribers = [Subscriber(node, histories.admin) for node in nodes]

    def write_some():
        before = dict(histories.answered)
        for writer, count in [(writer, writer.count) for writer in writers]:
            eventually(lambda: writer.count > count + 20, f"{writer.node.name} takes no writes")
        for node, count in before.items():
            eventually(lambda: histories.answered[node] > count + 20, f"{node.name} answers no strong requests")
        jobs.confirm_some()

    for number in range(rounds):
        fault = faults[number] if number < len(faults) else dice.choice(faults)
        victim, seconds, began = dice.choice(writers), dice.choice(lengths), time.monotonic()
        name, notes = f"round {number + 1}: {fault} {victim.node.name} for {seconds} s", []
        print(name, flush=True)
        histories.begin()
        jobs.begin()
        appends.begin()
        together(Writer.start, writers)
        write_some()
        if mover:
            copies.begin()
            mover.begin(dice)
            time.sleep(dice.random() * 2)
        strike(fault, victim, writers, nodes, seconds, copies)
        together(Member.wait_ready, nodes)
        if mover:
            mover.finish()
            notes.append(f"{mover.moved} copies of groups have moved")
        write_some()
        together(Writer.stop, writers)
        settle(nodes)
        compare(nodes, writers, subscribers)
        collections.check()
        histories.check()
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
            f"so far {sum(w.count for w in writers)} writes, {sum(histories.answered.values())} strong requests"
            f" and {histories.unanswered} with an open outcome, {sum(one.count for one in subscribers)} events",
            sep="; ",
        )
        yield f"{name} ({time.monotonic() - began:.0f} s)", None


@contextmanager
def running(folder):
    """Yields the running nodes, and one more that does not run."""
    command = [binary(), "--engine", engine()]
    if options.brief:
        # On a busy machine a slow node must not count as dead.
        command += ["--ttl", "10s"]
    if options.spread:
        command += ["--replicas", "3"]
    has_power_cuts = any("power" in fault for fault in options.faults)
    disk_kind = (
        None if options.brief else "ext4" if has_power_cuts else "tmpfs" if "full-disk" in options.faults else None
    )
    size = 6 if options.spread else 3
    *nodes, spare = [
        Member(number, command, folder, has_network(), number <= size and disk_kind) for number in range(1, size + 2)
    ]
    try:
        for node in nodes:
            node.start(None if node is nodes[0] else nodes[0]).wait_ready()
            node.joined_at = time.monotonic()
        if options.spread:
            spread_databases(nodes)
        yield nodes, spare
    finally:
        for node in [*nodes, spare]:
            node.kill()
        for node in nodes:
            if node.disk:
                node.disk.unmount()


def settled(members):
    if not options.overlap:
        settle(members[0])
    return nullcontext(members)


def chosen(given, known, what):
    names = given.split(",") if given else known
    if unknown := set(names) - set(known):
        sys.exit(f"no such {what}: {', '.join(unknown)}")
    return names


def overlapping_faults_lose_nothing(home):
    with overlap.running(home, has_network()) as nodes:
        overlap.strike_and_check(nodes)


def overlapping_faults():
    if options.brief and options.spread:
        sys.exit("--overlap --brief has a fixed schedule for three nodes, so it can't have --spread")
    options.faults = chosen(options.faults, overlap.FAULTS, "fault with --overlap")
    options.files = chosen(options.files, overlap.FILES, "kind of file")
    return [Case(overlapping_faults_lose_nothing, shared=nullcontext)]


def promises_and_rounds():
    known = SPREAD_FAULTS if options.spread else FAULTS
    options.faults = chosen(options.faults, known, f"fault {'with' if options.spread else 'without'} --spread")
    promises = SPREAD if options.spread else BRIEF + ([] if options.brief else LONG)
    return [
        Case(function, measures="too" if function in MEASURED else None)
        for function in [*promises, faults_strike_in_rounds]
    ]


def cases():
    return overlapping_faults() if options.overlap else promises_and_rounds()


option("--brief", action="store_true", help="the quick promises, and one round; with --overlap, one fixed burst")
option("--spread", action="store_true", help="six nodes with three copies, and moves")
option("--rounds", type=int)
option(
    "--faults",
    help=f"some of {','.join(FAULTS)}, or with --spread of {','.join(SPREAD_FAULTS)},"
    f" or with --overlap of {','.join(overlap.FAULTS)}",
)
option("--overlap", action="store_true", help="bursts of up to three faults at once, also damaged files")
option("--seconds", type=int, default=120, help="with --overlap: the length of the schedule; slow recoveries add to it")
option("--files", help=f"with --overlap: damage only some of {','.join(overlap.FILES)}")
option("--seed", type=int, default=SEED)
main(settled, shared=running, cases=cases, stops=True, keeps_files=True)
