"""What a seed asks for: the nodes, and for each round its requests, readers and faults. It is a pure function of the seed.

Each round has tables of its own, so that a later deletion or rule does not hide what an earlier round has lost.
Each part of a plan names the kinds that it needs, so a plan can be shortened without changing the rest.
"""

import random
from dataclasses import dataclass, field, replace

from history.records import ADMIN_USER, ANONYMOUS, OPTIONS, READ, STATES, table_of
from history.schedule import (
    ADDED_FAULTS,
    CRASH,
    DEAF,
    FAULTS,
    LAG_AND_DAMAGE,
    RESHAPINGS,
    SCARCITY,
    SKEW_S,
    SKEWED_CLOCK,
    Schedule,
)

#: Of each kind of operation, the share of the seeds that turn it on. Appends over HTTP are always on.
OPERATIONS = {
    # Ways to append
    "websocket": 0.4,
    "redis": 0.4,
    "multi": 0.3,
    "durable-streams": 0.4,
    "producer": 0.3,
    "outbox": 0.15,
    "batch": 0.4,
    "retry": 0.4,
    "pipeline": 0.8,
    "large-value": 0.3,
    "strong-header": 0.4,
    "user-append": 0.4,
    # What removes entries
    "delete-entry": 0.4,
    "trim": 0.2,
    "put": 0.3,
    "delete": 0.4,
    "ttl": 0.7,
    "short-ttl": 0.2,
    "sliding-ttl": 0.2,
    "own-retention": 0.2,
    # Guards
    "read-rule": 0.5,
    "write-rule": 0.4,
    "keep-rule": 0.5,
    "keep-for-rule": 0.4,
    "ordered-rule": 0.5,
    "consistency-rule": 0.2,
    "spread-rule": 0.2,
    "table-options": 0.25,
    "minority-writes": 0.33,
    "revocation": 0.5,
    "accounts": 0.3,
    "hook-change": 0.4,
    # Readers
    "hook": 0.3,
    "subscriber": 0.6,
    "anonymous": 0.5,
    # Other tables
    "redis-database": 0.3,
    "plain-value": 0.4,
    "strong-key": 0.4,
    "first-log": 0.9,
    "inbox": 0.9,
}
ROUNDS = ["round1", "round2", "round3"]
#: Without it, a cluster of two nodes gets a third.
TWO_NODES = "two-nodes"
#: Every seed has these. They have dice of their own, so the rest of a plan is the same with and without them.
ADDITIONS = "backup", "lasting-hook", "durable-reader", "wide-batch", "sign-outs", "entry-fields", "entries-batch"
BACKUP, LASTING_HOOK, DURABLE_READER, WIDE_BATCH, SIGN_OUT_ROUND, ENTRY_FIELDS, ENTRIES_BATCH = ADDITIONS
NAMES = [*OPERATIONS, *ADDITIONS, *FAULTS, *ADDED_FAULTS, TWO_NODES, *ROUNDS]

#: With four nodes, a lagging and a damaged one are no majority.
SPREAD_SIZE = 5
#: No rule of this table ever changes, and nothing in it is removed.
STEADY, PLAIN, STRONG = "steady", "default", "db9"
#: Its logs are written before the first round, so that each backup has logs of several pages.
ARCHIVE, ARCHIVE_LOGS = "archive", 4
#: The entries of each such log. The first is so large that an upload seldom has two of them in one request.
ARCHIVE_PADDINGS = [140_000, 0, 20_000, 0]
#: Every user may read and write this table. Its rules never change, and nothing in it is removed.
COMMON = "common"
#: A node has at most 512 appends of a batch in flight, so it begins the others only after a wait.
WIDE_TOPICS = [f"{COMMON}/k{number}" for number in range(530)]
#: The ways to read a log with the protocol Durable Streams.
DURABLE_WAYS = ["catch-up", "long-poll", "durable-stream"]
#: The values of each setting. A table ends with the last one in most rounds, because that one protects the most.
RULES = {
    "read-rule": ("read", ["public", "public", "authenticated", "owner", "admin", "granted"]),
    "write-rule": ("write", ["owner", "authenticated", "granted", "granted", "admin"]),
    "keep-rule": ("keep", [3, 20, 0]),
    "keep-for-rule": ("keep_for", [2, 2, 86400, 0]),
    "consistency-rule": ("consistency", ["eventual", "strong", "strong", "ordered"]),
    "spread-rule": ("spread", [False, True]),
}
OPTION_VALUES = [
    ("table-options", "table-read", ["public", "authenticated", "granted"]),
    ("table-options", "table-write", ["owner", "granted", "admin"]),
    ("minority-writes", "minority-writes", ["yes", "no"]),
]
#: How often a setting changes in a round. Few changes protect more, and those of a storm overlap.
STORM_CHANGES, STORM_S = 80, 0.8
CHANGE_COUNTS = [1, 1, 1, 2, 3, STORM_CHANGES]
#: What ends each kind of credential. Only a dated token has `iat`, so only its end depends on a clock.
SIGN_OUTS = {
    "token": ["revoke"],
    "dated-token": ["revoke-before"],
    "login": ["logout", "password", "disable", "delete-account"],
    "api-key": ["delete-api-key"],
}
#: The keys of a table that becomes ordered in a fault: whether each begins with a value, and what the majority does to it.
#: No name begins with another, because of the deletion by prefix.
LATE_KEYS = {
    "idle-log": (False, ["append", "append"]),
    "busy-log": (False, ["append"]),
    "deleted-log": (False, ["append", "delete"]),
    "replaced": (True, ["delete", "append", "append"]),
    "value": (True, ["put"]),
    "tombstone": (True, ["delete"]),
    "untouched": (False, []),
}
#: What the victim of that fault gets for such a key.
STALE_WRITES = [["put"], ["put"], ["put", "put"], ["put", "delete"], ["delete"]]
#: Of each inbox: its `keep`, how many ids it has, and the share of its appends that have none.
#: Only the first ever has a reason to drop an entry. The second is often full, and the last keeps old entries for long.
INBOXES = {"short": (5, 8, 0.4), "full": (6, 6, 0), "wide": (1000, 30, 0.15)}
#: How often each request goes to an inbox.
INBOX_ACTIONS = {"append": 20, "batch": 2, "repeat": 2, "mark": 10, "mark-up-to": 2, "withdraw": 3, "delete-entry": 1}
#: Any inbox may get these ids. With more of them, the one that is often full would have a reason to drop an entry.
COMMON_IDS = [f"id{number}" for number in range(INBOXES["full"][1])]
#: The key of a fourth inbox. Each of its entries has a `time` of about a month ago.
IMPORTED = "imported"
DAY_MS = 86_400_000
#: A `time` lies this long before its request. In a batch, equal ages give equal times. No wrong clock is a day ahead.
IMPORTED_AGES_MS = [30 * DAY_MS + extra_ms for extra_ms in [0, 0, 1, 2, 20, 500]] + [-DAY_MS]
RECENT_AGES_MS = [5, 5, 5, 2000, -DAY_MS]
#: How often a backend sends each request to the inboxes. A backend is a client that gives its entries fields.
BACKEND_ACTIONS = {"entries": 8, "muted-pair": 2, "append": 8, "batch": 1, "repeat": 2, "withdraw": 1}
#: Each node has a backend. A single node has this many, so that their times race.
BACKENDS_MIN = 2
PIPELINE_PROTOCOLS = ["http", "websocket", "redis"]
PIPELINES_PER_ROUND = 12
SENDS_PER_CLIENT = 100
IDLE_LOGS = 6
#: No run lasts that long.
LONG_TTL_S = 3600
CALM_ROUND_S = 6


@dataclass
class Step:
    """One request. A subject is a topic, table, user or hook, and only a batch has several."""

    action: str
    subjects: list
    #: Rules, options, or the parameters of an append. Durations are seconds. `age_ms` stands for a `time` in the past.
    settings: dict = field(default_factory=dict)
    padding: int = 0
    is_strong: bool = False
    #: The entries that it marks, or the append that it repeats. The newest has the age 0.
    ages: tuple = ()
    #: It is a guard whose earlier try got no 200.
    is_repeat: bool = False
    #: A batch of `entries` has a subject for each entry, and here the settings of each.
    fields: tuple = ()


@dataclass
class Send:
    """Steps that go out together on one connection, to the first of `order` that accepts it."""

    kinds: list
    order: list
    steps: list
    protocol: str = "http"
    user: str = ADMIN_USER
    #: It is repeated on the next nodes while its outcome is unknown.
    is_retried: bool = False
    #: It waits for its node, if that is stopped or still loading.
    awaits_node: bool = False


@dataclass
class Volley:
    """Sends that begin at the same moment, each on a new connection."""

    at_s: float
    sends: list


@dataclass
class Reader:
    kinds: list
    #: "stream", "socket", "prefix" or "pages". A "witness" is a stream that must get everything.
    #: An "inbox" reads pages with states, and a "follower" keeps one inbox as a device does.
    #: A "lookup" also reads entries by their ids, and summaries.
    #: Each of DURABLE_WAYS reads one topic.
    how: str
    user: str
    order: list
    topics: list


@dataclass
class PlannedBackup:
    """It is taken from the first node of `order` that gives one."""

    at_s: float
    order: list
    kinds: tuple = (BACKUP,)


@dataclass
class SignOut:
    """It ends a credential that is only seconds old, while its user reads and writes on all nodes."""

    kinds: list
    user: str
    #: A key of SIGN_OUTS, and the node that issues it.
    credential: str
    issuer: int
    send: Send
    #: With DEAF, the last node of the send hears of it late. With CRASH, the first one dies while it works on it.
    fault: str = None
    #: These begin just before the request, and right after its 200.
    before: list = field(default_factory=list)
    after: list = field(default_factory=list)


@dataclass
class Round:
    name: str
    topics: list
    faults: list
    #: By user, a key of SIGN_OUTS.
    users: dict = field(default_factory=dict)
    #: These are sent one by one, before the first fault of the run.
    setup: list = field(default_factory=list)
    #: Each client repeats its sends until the round ends.
    clients: list = field(default_factory=list)
    volleys: list = field(default_factory=list)
    readers: list = field(default_factory=list)
    backups: list = field(default_factory=list)
    #: They are played one by one.
    sign_outs: list = field(default_factory=list)

    @property
    def seconds(self):
        if self.sign_outs:
            return 0
        return max((fault.delay_s + fault.seconds for fault in self.faults), default=CALM_ROUND_S)

    def moment(self, dice, size):
        """A time and the nodes to try. Most often it is during a fault, and the victim misses the request."""
        since, until, order = 0.5, self.seconds, dice.sample(range(size), size)
        if self.faults and dice.random() < 0.75:
            fault = dice.choice(self.faults)
            since, until = fault.delay_s + fault.seconds / 4, fault.delay_s + fault.seconds * 0.8
            if dice.random() < 0.6:
                order.sort(key=lambda index: index == fault.order[0])
        return round(dice.uniform(since, until), 2), order

    def sends(self):
        lists = [self.setup, *self.clients, *(one.sends for one in self.volleys)]
        lists += [[*one.before, one.send, *one.after] for one in self.sign_outs]
        return [send for some in lists for send in some]

    def tables_of(self, user):
        topics = [topic for send in self.sends() if send.user == user for topic in send.steps[0].subjects]
        return sorted(set(map(table_of, [*self.topics, *topics])))

    def without(self, names):
        def kept(parts):
            return [part for part in parts if names.isdisjoint(part.kinds)]

        return replace(
            self,
            faults=[fault for fault in self.faults if fault.kind not in names],
            setup=kept(self.setup),
            clients=list(filter(None, map(kept, self.clients))),
            volleys=[Volley(one.at_s, kept(one.sends)) for one in self.volleys if kept(one.sends)],
            readers=kept(self.readers),
            backups=kept(self.backups),
            sign_outs=[replace(one, before=kept(one.before), after=kept(one.after)) for one in kept(self.sign_outs)],
        )


@dataclass
class Plan:
    size: int
    is_scarce: bool
    rounds: list
    #: Like the setup of a round, for what all rounds share.
    setup: list = field(default_factory=list)
    #: By node, how many seconds its clock is ahead.
    skews: dict = field(default_factory=dict)

    def without(self, names):
        """Drops kinds of operations, kinds of faults, and rounds."""
        names = set(names)
        assert names <= set(NAMES), f"{','.join(sorted(names - set(NAMES)))} is not among {','.join(NAMES)}"
        rounds = [one.without(names) for one in self.rounds if one.name not in names]
        size = 3 if self.size == 2 and TWO_NODES in names else self.size
        for one in rounds:
            one.faults = [replace(fault, order=[*fault.order, *range(self.size, size)]) for fault in one.faults]
        setup = [send for send in self.setup if names.isdisjoint(send.kinds)]
        skews = {} if SKEWED_CLOCK in names else self.skews
        return Plan(size, self.is_scarce and SCARCITY not in names, rounds, setup, skews)

    def names(self):
        """All that `without` can drop."""
        traits = {SCARCITY: self.is_scarce, TWO_NODES: self.size == 2, SKEWED_CLOCK: self.skews}
        used = {name for name, is_used in traits.items() if is_used}
        for one in self.rounds:
            used |= {one.name, *(fault.kind for fault in one.faults)}
            used |= {kind for part in [*one.sends(), *one.readers, *one.backups] for kind in part.kinds}
        return [name for name in NAMES if name in used]


def plan_of(seed, faults=None):
    dice = random.Random(f"plan {seed}")
    known = FAULTS | ADDED_FAULTS
    assert set(faults or []) <= set(known), f"the faults are {','.join(known)}"
    size_min = max((known[kind][1] for kind in faults or []), default=1)
    size = max(size_min, dice.choices([1, 2, 3, SPREAD_SIZE], [3, 4, 26, 7])[0])
    schedule = Schedule(dice, size, [kind for kind in faults if kind in FAULTS] if faults else None)
    kinds = [kind for kind, share in OPERATIONS.items() if dice.random() < share]
    bursts = [schedule.burst(is_first=name == ROUNDS[0]) for name in ROUNDS]
    # A run without any fault is judged more strictly, so it gets no added one either.
    added = faults or (added_faults_of(seed, size) if schedule.kinds else [])
    return plan_with(seed, size, kinds, bursts, SCARCITY in schedule.kinds, added)


def added_faults_of(seed, size):
    dice = random.Random(f"added faults {seed}")
    return [kind for kind, (share, size_min) in ADDED_FAULTS.items() if dice.random() < share and size >= size_min]


def plan_with(seed, size, kinds, bursts, is_scarce=False, added_faults=()):
    """A round for each burst of faults, and one of sign-outs. The seed chooses only the requests and the readers."""
    dice = random.Random(f"requests {seed}")
    plan = Plan(size, is_scarce, [Author(dice, size, kinds, *one).write() for one in zip(ROUNDS, bursts)])
    add_backups(plan, random.Random(f"backups {seed}"))
    add_lasting_hooks(plan)
    add_durable_readers(plan, random.Random(f"durable readers {seed}"))
    add_wide_batch(plan, random.Random(f"wide batch {seed}"))
    for one in plan.rounds:
        BackendAuthor(random.Random(f"backends {seed} {one.name}"), size, "inbox" in kinds, one).write()
    if SKEWED_CLOCK in added_faults:
        dice = random.Random(f"clock {seed}")
        plan.skews = {dice.randrange(size): dice.choice([-SKEW_S, SKEW_S])}
    add_sign_outs(plan, random.Random(f"sign-outs {seed}"), added_faults)
    return plan


def add_backups(plan, dice):
    for number in range(ARCHIVE_LOGS):
        steps = [Step("append", [f"{ARCHIVE}/k{number}"], padding=padding) for padding in ARCHIVE_PADDINGS]
        plan.setup += [Send([BACKUP], [0], [step]) for step in steps]
    for one in plan.rounds:
        one.backups.append(PlannedBackup(*one.moment(dice, plan.size)))


def add_lasting_hooks(plan):
    """A deletion of a hook excuses all that it has not sent, so nothing changes these."""

    def hook_on(table):
        return Send([LASTING_HOOK], [0], [Step("put-hook", [f"lasting-{table}"], {"table": table})])

    plan.setup.append(hook_on(STEADY))
    for one in plan.rounds:
        one.setup += [hook_on(f"{one.name}-a"), hook_on(f"{one.name}-inbox")]


def add_durable_readers(plan, dice):
    for one in plan.rounds:
        # Each user who reads in another way also reads in one of these, on a node that is likely to be behind.
        models = {(reader.user, reader.topics[0]): reader for reader in one.readers if reader.user != ADMIN_USER}
        for model in models.values():
            index = dice.choice(one.faults).order[0] if one.faults else dice.randrange(plan.size)
            how, topic = dice.choice(DURABLE_WAYS), dice.choice(model.topics)
            one.readers.append(Reader([*model.kinds, DURABLE_READER], how, model.user, [index], [topic]))
        # The admin's readers take their offsets from node to node.
        for how in DURABLE_WAYS:
            order, topic = dice.sample(range(plan.size), plan.size), dice.choice(one.topics[:4])
            one.readers.append(Reader([DURABLE_READER], how, ADMIN_USER, order, [topic]))


def add_wide_batch(plan, dice):
    """The admin creates the logs, because nobody else may write to those of a user who is deleted."""
    plan.setup.append(Send([WIDE_BATCH], [0], [Step("batch", WIDE_TOPICS)]))
    for one in dice.sample(plan.rounds, min(1, len(plan.rounds))):
        at_s, order = one.moment(dice, plan.size)
        one.volleys.append(Volley(at_s, [Send([WIDE_BATCH], order, [Step("batch", WIDE_TOPICS)], is_retried=True)]))
        one.volleys.sort(key=lambda volley: volley.at_s)


def add_sign_outs(plan, dice, faults):
    """The last round. Its faults last only as long as one request, which a fault at a random time would miss."""
    topic, rules = f"{COMMON}/news", {"read": "authenticated", "write": "authenticated"}
    last = Round(SIGN_OUT_ROUND, [topic], [])
    last.setup = [Send([], [0], [step]) for step in [Step("rule", [COMMON], rules), Step("append", [topic])]]
    endings = [
        ("dated-token", "revoke-before"),
        ("login", "logout"),
        ("login", dice.choice(["password", "disable", "delete-account"])),
        ("api-key", dice.choice(["delete-api-key", "disable"])),
    ]
    cases = [(*ending, DEAF if DEAF in faults and dice.random() < 0.75 else None) for ending in endings]
    if CRASH in faults:
        # A ban changes the account and ends its logins, so a crash could leave it half done.
        cases.append((dice.choice(["login", "api-key"]), "disable", CRASH))
        cases.append(("login", dice.choice(["disable", "delete-account"]), CRASH))
    last.sign_outs = [sign_out_of(plan, dice, f"leaver{number}", *case) for number, case in enumerate(cases, 1)]
    for index in range(plan.size):
        sends = [Send([], [index], [Step("append", [topic])])]
        for one in last.sign_outs:
            how = dice.choice(["stream", "socket", "pages", *DURABLE_WAYS])
            kinds = [*one.kinds, *[DURABLE_READER] * (how in DURABLE_WAYS)]
            last.readers.append(Reader(kinds, how, one.user, [index], [topic]))
            sends.append(Send(one.kinds, [index], [Step("append", [topic])], user=one.user))
        last.clients.append(sends)
    plan.rounds.append(last)


def sign_out_of(plan, dice, user, credential, action, fault):
    order, issuer = dice.sample(range(plan.size), plan.size), dice.randrange(plan.size)
    if plan.skews and dice.random() < 0.75:
        # The credential then seems to be younger than the request that ends it.
        order.sort(key=lambda index: plan.skews.get(index, 0))
        issuer = order[-1]
    kinds = [fault] if fault else []
    sign_out = SignOut(kinds, user, credential, issuer, Send(kinds, order, [Step(action, [user])]), fault)
    if fault == CRASH:
        return sign_out
    batch = Send([WIDE_BATCH], order[-1:], [Step("batch", WIDE_TOPICS)], user=user)
    if dice.random() < 0.5:
        sign_out.after = [batch]
    else:
        # An entry of the user that lands behind one of these was appended after the 200.
        sign_out.before, sign_out.after = [batch], [Send([WIDE_BATCH], order, [Step("batch", WIDE_TOPICS[-4:])])]
    return sign_out


def shuffled_nodes(dice, size, first=None):
    return sorted(dice.sample(range(size), size), key=lambda index: index != first)


def is_removable(topic):
    """A removal excuses the loss of all older entries, so only one key of each table gets any."""
    return topic.endswith("/k0")


class Author:
    """Writes one round."""

    def __init__(self, dice, size, kinds, name, faults):
        self.dice, self.size, self.kinds = dice, size, kinds
        self.tables = [f"{name}-a", f"{name}-b"]
        if "redis-database" in kinds:
            self.tables.append(f"db{ROUNDS.index(name) + 1}")
        topics = [f"{table}/k{number}" for table in self.tables for number in range(dice.choice([2, 3]))]
        self.round = Round(name, topics, faults)
        self.removable = list(filter(is_removable, topics))
        self.writers = []
        #: Changes of one table's rules often arrive together, as those of a script do.
        self.shared_moments = {table: [self.moment() for _ in range(2)] for table in self.tables}
        self.volleys = {}

    def write(self):
        self.add_rules()
        self.add_options()
        self.add_users()
        self.add_hooks()
        self.add_removals()
        self.add_readers()
        self.add_clients()
        self.add_idle_logs()
        self.add_first_logs()
        self.add_ordered_rules()
        self.add_pipelines()
        self.add_inboxes()
        self.round.volleys = [Volley(at_s, sends) for at_s, sends in sorted(self.volleys.items())]
        return self.round

    # Choices

    def some(self, *kinds):
        return [kind for kind in kinds if kind in self.kinds]

    def chance(self, kind, share):
        return kind in self.kinds and self.dice.random() < share

    def order(self, first=None):
        return shuffled_nodes(self.dice, self.size, first)

    def order_around(self, victim):
        return sorted(self.order(), key=lambda index: index == victim)

    def between(self, since, until):
        return round(self.dice.uniform(since, until), 2)

    def moment(self):
        return self.round.moment(self.dice, self.size)

    def topics_in(self, table):
        return [topic for topic in self.round.topics if table_of(topic) == table]

    def kinds_for(self, subject, *kinds):
        return [*kinds, *(["redis-database"] if subject.startswith("db") else [])]

    def set_up(self, kinds, step, protocol="http"):
        self.round.setup.append(Send(kinds, self.order(), [step], protocol))

    def send_at(self, moment, kinds, steps, **more):
        at_s, order = moment
        self.volleys.setdefault(at_s, []).append(Send(kinds, order, steps, **more))

    def values(self, choices):
        """A first value, and then one for each change. Each differs from the one before it."""
        values = [choices[-1] if self.dice.random() < 0.75 else self.dice.choice(choices)]
        for _ in range(self.dice.choice(CHANGE_COUNTS)):
            values.append(self.dice.choice([value for value in choices if value != values[-1]]))
        return values[::-1]

    def moments(self, count, table=None):
        if count == STORM_CHANGES:
            began = self.moment()[0]
            return sorted((round(began + self.dice.uniform(0, STORM_S), 3), self.order()) for _ in range(count))
        shared = self.shared_moments[table] if table and self.dice.random() < 0.6 else []
        moments = self.dice.sample(shared, min(count, len(shared)))
        return sorted(moments + [self.moment() for _ in range(count - len(moments))])

    # Guards

    def add_rules(self):
        for table in self.tables:
            # Only a table without rules follows the options.
            follows_options = table == self.tables[1] and "table-options" in self.kinds
            if not follows_options:
                read = "authenticated" if self.chance("accounts", 0.7) else "granted"
                self.set_up(self.kinds_for(table), Step("rule", [table], {"read": read, "write": "granted"}))
            for kind in self.some(*RULES):
                name, choices = RULES[kind]
                if self.dice.random() < 0.2 or follows_options and name in ["read", "write"]:
                    continue
                first, *later = self.values(choices)
                kinds = self.kinds_for(table, kind)
                self.set_up(kinds, Step("rule", [table], {name: first}))
                for moment, value in zip(self.moments(len(later), table), later):
                    self.send_at(moment, kinds, [Step("rule", [table], {name: value})])

    def add_options(self):
        for kind, name, choices in OPTION_VALUES:
            if kind in self.kinds:
                first, *later = self.values(choices)
                # All rounds share the options, so the first value can't be a part of the setup.
                for moment, value in zip([(0, self.order()), *self.moments(len(later))], [first, *later]):
                    self.send_at(moment, [kind], [Step("option", [OPTIONS], {name: value})], protocol="redis")

    def add_users(self):
        credentials = ["token"] * 2 * ("revocation" in self.kinds) + ["login", "api-key"] * ("accounts" in self.kinds)
        for credential in credentials:
            kind = "revocation" if credential == "token" else "accounts"
            user = self.add_user(credential)
            self.sign_out(kind, user)
            self.add_readers_of([kind], user, ["stream", "stream", "socket", "prefix", "pages"])
        for _ in range(2 * ("user-append" in self.kinds)):
            self.writers.append(self.add_user("token"))
        if self.writers and "revocation" in self.kinds:
            self.sign_out("revocation", self.writers[0])

    def add_user(self, credential):
        user = f"{self.round.name}-user{len(self.round.users) + 1}"
        self.round.users[user] = credential
        return user

    def sign_out(self, kind, user):
        action = self.dice.choice(SIGN_OUTS[self.round.users[user]])
        self.send_at(self.moment(), [kind], [Step(action, [user])])

    def add_hooks(self):
        kinds = self.some("hook", "hook-change")[:1]
        for table in self.tables[:2] if kinds else []:
            self.set_up(kinds, Step("put-hook", [f"hook-{table}"], {"table": table}))
            if "hook-change" in self.kinds:
                for moment in self.moments(self.dice.choice([1, 1, 2, 3])):
                    step = Step(self.dice.choice(["put-hook", "delete-hook"]), [f"hook-{table}"], {"table": table})
                    self.send_at(moment, ["hook-change"], [step])

    # Removals

    def add_removals(self):
        for topic in self.removable:
            for kind in self.some("put", "delete", "trim", "short-ttl", "own-retention"):
                for moment in self.moments(self.dice.choice([0, 1, 1, 2])):
                    self.add_removal(kind, topic, moment)
        for topic in self.round.topics:
            if self.chance("sliding-ttl", 0.5):
                step = Step("create-log", [topic], {"ttl": self.dice.choice([100, LONG_TTL_S])})
                self.set_up(self.kinds_for(topic, "sliding-ttl"), step)

    def add_removal(self, kind, topic, moment):
        kinds = self.kinds_for(topic, kind)
        if kind == "trim":
            self.send_at(moment, kinds, [Step("trim", [topic], {"keep": 5})], protocol="redis")
        elif kind == "short-ttl":
            self.send_at(moment, kinds, [Step("append", [topic], {"ttl": 1})])
        elif kind == "own-retention":
            name, limit = self.dice.choice([("keep", 4), ("keep_for", 2)])
            self.send_at(moment, kinds, [Step("append", [topic], {name: limit})])
            lifted = (round(moment[0] + 1, 2), self.order())
            self.send_at(lifted, kinds, [Step("append", [topic], {name: 0})])
        else:
            self.add_overwrite(kinds, topic, moment)

    def add_overwrite(self, kinds, topic, moment):
        protocol = self.dice.choice(["http", *self.some("websocket", "redis")])
        actions = {"put": ["put", "put", "store"], "delete": ["delete", "delete", "delete-log", "delete-prefix"]}
        action = self.dice.choice(actions[kinds[0]]) if protocol == "http" else kinds[0]
        steps = [Step(action, [topic], padding=self.padding(0.5))]
        kinds = [*kinds, *self.some(protocol), *(["large-value"] if steps[0].padding > 2000 else [])]
        if self.chance("pipeline", 0.7):
            # Nobody can append to a key that holds a value.
            steps += [Step("delete", [topic])] * (kinds[0] == "put" and self.dice.random() < 0.7)
            steps = [Step("append", [topic]), *steps, Step("append", [topic]), Step("append", [topic])]
            kinds.append("pipeline")
        self.send_at(moment, kinds, steps, protocol=protocol)

    # Readers

    def add_readers(self):
        if "subscriber" in self.kinds:
            for table in self.tables:
                kinds = self.kinds_for(table, "subscriber")
                self.round.readers.append(Reader(kinds, "witness", ADMIN_USER, self.order(), self.topics_in(table)))
            self.add_readers_of(["subscriber"], self.add_user("token"), ["stream", "socket", "pages"])
        for kind in self.some("anonymous", "read-rule", "table-options")[:1]:
            for table in self.tables[:2]:
                self.add_readers_of([kind], ANONYMOUS, ["stream", "pages", "pages"], table)

    def add_readers_of(self, kinds, user, ways, table=None):
        """One on each node, because any of them may be the one that is behind."""
        topics = self.topics_in(table or self.dice.choice(self.tables[:2]))
        for index in range(self.size):
            self.round.readers.append(Reader(kinds, self.dice.choice(ways), user, [index], topics))

    # Tables that become ordered

    def add_first_logs(self):
        """In each fault a table of values gets its first log, while the victim still takes plain writes to its keys."""
        if "first-log" not in self.kinds:
            return
        absences = [
            (fault.order[fault.kind == LAG_AND_DAMAGE], fault.delay_s, fault.delay_s + fault.seconds)
            for fault in self.round.faults
            if fault.kind not in RESHAPINGS
        ]
        # Without a fault, a node is behind for milliseconds.
        began = self.moment()[0]
        for number, absence in enumerate([*absences, (self.order()[0], began, began + 0.03)]):
            self.add_late_table(f"{self.round.name}-late{number}", *absence)

    def add_late_table(self, table, victim, since, until):
        ordered_at = self.between(since + min(0.3, (until - since) / 3), (since + until) / 2)
        opening, kinds = Step("append", [f"{table}/first"]), ["first-log"]
        if self.chance("ordered-rule", 0.4):
            opening, kinds = Step("rule", [table], {"consistency": "ordered"}), ["first-log", "ordered-rule"]
        for key, (has_value, actions) in LATE_KEYS.items():
            topic = f"{table}/{key}"
            if has_value:
                self.set_up(["first-log"], Step("put", [topic]))
            if actions:
                # Behind the opening on its connection, a write must be agreed.
                steps = [opening, *(Step(action, [topic]) for action in actions)]
                self.send_pipeline((ordered_at, self.order_around(victim)), kinds, steps)
            # Only a write that is later than the agreed ones would win by its time.
            at_s = self.dice.choice([self.between(since, until), *[self.between(max(since, until - 0.4), until)] * 2])
            self.add_stale_write(topic, (at_s, [victim]))
        for _ in range(6):
            moment = self.between(ordered_at, until + 1), self.order()
            self.send_at(moment, ["first-log"], [Step("append", [f"{table}/busy-log"])])
        if self.writers:
            self.add_first_logs_of_user(table, ordered_at)

    def add_stale_write(self, topic, moment):
        actions = self.dice.choice(STALE_WRITES)
        if self.dice.random() < 0.15:
            actions = [*actions[:-1], {"put": "store", "delete": "delete-prefix"}[actions[-1]]]
        # Only a reply over HTTP tells whether the write was plain.
        protocol = self.dice.choice(["http", None])
        steps = [Step(action, [topic]) for action in actions]
        self.send_pipeline(moment, ["first-log"], steps, protocol, awaits_node=True)

    def add_first_logs_of_user(self, table, ordered_at):
        """They are refused until the admin has ordered the table."""
        order, kinds = self.order(), ["first-log", "user-append"]
        self.round.setup.append(Send(kinds, order, [Step("put", [f"{table}/kept"])]))
        for at_s in [self.between(0, ordered_at), ordered_at, ordered_at + 1]:
            self.send_at((at_s, order), kinds, [Step("append", [f"{table}/of-user"])], user=self.writers[-1])

    def add_ordered_rules(self):
        """The admin orders tables, and tries to go back. In a new table, `eventual` races with the first log."""
        if "ordered-rule" not in self.kinds:
            return

        def send_rule(moment, table, value):
            self.send_at(moment, self.kinds_for(table, "ordered-rule"), [Step("rule", [table], {"consistency": value})])

        for table in [*self.tables, f"{self.round.name}-late0"]:
            for moment in self.moments(2):
                send_rule(moment, table, self.dice.choice(["ordered", "eventual", "eventual"]))
        table, (began, _) = f"{self.round.name}-contested", self.moment()
        for delay_s, value in [(self.dice.choice([-0.3, 0, 0]), "eventual"), (0.6, "ordered"), (0.9, "eventual")]:
            send_rule((began + delay_s, self.order()), table, value)
        for delay_s in [0, 0, 0.3, 0.6, 0.9]:
            self.send_at((began + delay_s, self.order()), ["ordered-rule"], [Step("append", [f"{table}/k"])])

    # The order of a connection

    def add_pipelines(self):
        """Each has a key of its own, so its replies and the key's end are certain. Half of them meet a new table."""
        if "pipeline" not in self.kinds:
            return
        ordered = f"{self.round.name}-piped"
        self.set_up(["pipeline"], Step("append", [f"{ordered}/first"]))
        for number in range(PIPELINES_PER_ROUND):
            table, moment = f"{self.round.name}-new{number}" if number % 2 else ordered, self.moment()
            steps = self.pipeline_of(f"{table}/k{number}")
            is_large = any(step.padding > 2000 for step in steps)
            self.send_pipeline(moment, ["pipeline", *["large-value"] * is_large], steps)
            if table != ordered and self.dice.random() < 0.4:
                self.send_at((moment[0], self.order()), ["pipeline"], [Step("append", [f"{table}/first"])])

    def pipeline_of(self, topic):
        steps, action = [], None
        for _ in range(self.dice.choice([2, 3, 5, 8])):
            # Nobody can append to a key that holds a value.
            action = self.dice.choice(["put", "delete", *["delete" if action == "put" else "append"] * 2])
            steps.append(Step(action, [topic], padding=self.padding(0.2)))
            steps += [Step("get", [topic])] * (self.dice.random() < 0.3)
        return steps

    def send_pipeline(self, moment, kinds, steps, protocol=None, **more):
        is_common = all(step.action in ["append", "put", "delete", "get"] for step in steps)
        protocol = protocol or (self.dice.choice(PIPELINE_PROTOCOLS) if is_common else "http")
        self.send_at(moment, [*kinds, *[protocol] * (protocol != "http")], steps, protocol=protocol, **more)

    # Inboxes

    def add_inboxes(self):
        if "inbox" not in self.kinds:
            return
        table = f"{self.round.name}-inbox"
        topics = [f"{table}/{key}" for key in INBOXES]
        self.set_up(["inbox"], Step("rule", [table], {"keep": INBOXES["wide"][0]}))
        for topic, (key, (keep, _, _)) in zip(topics, INBOXES.items()):
            self.set_up(["inbox"], Step("append", [topic], {"id": "id0"} | ({} if key == "wide" else {"keep": keep})))
            self.round.readers.append(Reader(["inbox"], "follower", ADMIN_USER, self.order(), [topic]))
        # With three topics and three nodes, it would read each inbox on only one node.
        self.round.readers.append(Reader(["inbox"], "inbox", ADMIN_USER, self.order(), [*topics, topics[1]]))
        for moment in self.moments(2) if "trim" in self.kinds else []:
            self.send_at(moment, ["inbox", "trim"], [Step("trim", topics[:1], {"keep": 3})], protocol="redis")
        for index in range(self.size):
            self.round.clients.append([self.inbox_send(index, topics) for _ in range(SENDS_PER_CLIENT)])

    def inbox_send(self, index, topics):
        topic = self.dice.choice(topics)
        step = self.inbox_step(topic, topics)
        send = Send(["inbox"], [index], [step])
        if step.ages and step.action == "append" or step.action in ["append", "batch"] and self.dice.random() < 0.4:
            send.is_retried, send.order = True, self.order(index)
        elif self.chance("pipeline", 0.2):
            send.steps.append(self.inbox_step(topic, topics, but="repeat"))
            send.kinds.append("pipeline")
        send.kinds += ["large-value"] * any(one.padding > 2000 for one in send.steps)
        return send

    def inbox_step(self, topic, topics, but=None):
        keep, id_count, plain_share = INBOXES[topic.partition("/")[2]]
        actions = {action: weight for action, weight in INBOX_ACTIONS.items() if action != but}
        action = self.dice.choices(list(actions), list(actions.values()))[0]
        name = {"id": f"id{self.dice.randrange(INBOXES['full'][1] if action == 'batch' else id_count)}"}
        quiet = {"quiet": "true"} if self.dice.random() < 0.4 else {}
        ages = tuple({self.dice.randrange(id_count): None for _ in range(3)})
        match action:
            case "append":
                settings = {} if self.dice.random() < plain_share else name | quiet
                # All entries of an inbox must fit in one page.
                return Step(action, [topic], settings, self.padding() if keep < 10 else 0)
            case "batch":
                return Step(action, topics, name | quiet)
            case "repeat":
                return Step("append", [topic], ages=ages[:1])
            case "mark":
                return Step(action, [topic], {"state": self.dice.choice(STATES)}, ages=ages)
            case "mark-up-to":
                return Step(action, [topic], {"state": READ}, ages=ages[:1])
        return Step(action, [topic], name if action == "withdraw" else {})

    # The steady load

    def add_clients(self):
        if "producer" in self.kinds:
            self.set_up(["producer"], Step("append", [f"{STEADY}/{self.round.name}"]))
        # A client of one node meets it in every state. The last client roams.
        for index in [*range(self.size), None]:
            self.round.clients.append([self.client_send(index) for _ in range(SENDS_PER_CLIENT)])
        if "outbox" in self.kinds:
            steps = [Step("append", [self.dice.choice(self.round.topics[:4])]) for _ in range(SENDS_PER_CLIENT)]
            self.round.clients.append([Send(["outbox"], [0], [step], "outbox") for step in steps])
        for index in range(self.size):
            sends = [self.other_send(index, kind) for _ in range(20) for kind in self.some("plain-value", "strong-key")]
            self.round.clients += [sends] if sends else []

    def add_idle_logs(self):
        """All rounds share them. A busy log soon shows a node what it lacks, and an idle one does not."""
        for number in range(IDLE_LOGS):
            step = Step("append", [f"{STEADY}/idle{number}"], {"ttl": LONG_TTL_S} if "ttl" in self.kinds else {})
            self.set_up(self.some("ttl"), step)
            if self.dice.random() < 0.5:
                self.send_at((round(self.dice.uniform(0, 1.5), 2), self.order()), self.some("ttl"), [step])

    def padding(self, share_of_large=0.05):
        return 60_000 if self.chance("large-value", share_of_large) else self.dice.choice([0, 0, 200, 2000])

    def client_send(self, index):
        topic = self.dice.choice(self.round.topics)
        step = Step("append", [topic], padding=self.padding())
        send = Send(self.kinds_for(topic), [index] if index is not None else self.order(), [step])
        if step.padding > 2000:
            send.kinds.append("large-value")
        if self.chance("delete-entry", 0.03):
            step.action, send.protocol = "delete-entry", self.dice.choice(["http", *self.some("redis")])
            send.kinds += ["delete-entry", *self.some(send.protocol)]
        elif self.chance("sliding-ttl", 0.1):
            step.action, step.is_strong = "renew", "strong-header" in self.kinds
            send.kinds += self.some("sliding-ttl", "strong-header")
        else:
            self.choose_append(send, step)
        return send

    def choose_append(self, send, step):
        ways = ["websocket", "redis", "multi", "durable-streams", "producer", "batch", "retry", "user-append"]
        way = self.dice.choice(["http", "http", *self.some(*ways)])
        send.kinds += self.some(way)
        if way in ["websocket", "redis", "multi"]:
            send.protocol = way
        elif way == "durable-streams":
            step.action = "stream-append"
        elif way == "producer":
            step.action, step.subjects = "produce", [f"{STEADY}/{self.round.name}"]
        elif way == "batch":
            step.action, step.subjects = "batch", self.topics_in(table_of(step.subjects[0]))
        elif way == "user-append":
            send.user = self.dice.choice(self.writers)
        if way in ["retry", "producer"] or way == "batch" and self.chance("retry", 0.5):
            send.is_retried, send.order = True, self.order(send.order[0])
            send.kinds += self.some("retry") if way == "batch" else []
        if step.action in ["append", "batch"] and send.protocol in ["http", "websocket"] and self.chance("ttl", 0.3):
            step.settings = {"ttl": LONG_TTL_S}
            send.kinds.append("ttl")
        # In a cluster, an eventual stream of a Redis database refuses the header.
        share = 0.1 if "redis-database" in send.kinds else 0.5
        if send.protocol == "http" and way != "producer" and self.chance("strong-header", share):
            step.is_strong = True
            send.kinds.append("strong-header")
        if way == "multi":
            send.steps *= 2
        elif not send.is_retried and self.chance("pipeline", 0.15):
            send.steps *= self.dice.choice([2, 4])
            send.kinds.append("pipeline")

    def other_send(self, index, kind):
        if kind == "strong-key":
            verb = self.dice.choices(["GET", "INCRBY", "SET", "GETSET", "DEL", "SETNX"], [8, 8, 2, 1, 1, 1])[0]
            protocol = self.dice.choice(["http", "redis"]) if verb in ["GET", "SET"] else "redis"
            step = Step("register", [f"{STRONG}/{self.dice.randrange(3)}"], {"verb": verb})
            return Send([kind], [index], [step], protocol)
        topic = f"{PLAIN}/{self.round.name}-{self.dice.randrange(12)}"
        actions = self.dice.choices(["put", "delete"], [4, 1], k=3 if self.chance("pipeline", 0.3) else 1)
        protocol = self.dice.choice(["http", *self.some("redis", "websocket")])
        kinds = [kind, *self.some(protocol), *(["pipeline"] if actions[1:] else [])]
        return Send(kinds, [index], [Step(action, [topic]) for action in actions], protocol)


class BackendAuthor:
    """Adds to one round the batches of `entries`, and the appends with `hooks`, `state` and `time`."""

    def __init__(self, dice, size, has_inboxes, round):
        self.dice, self.size, self.round = dice, size, round
        #: They are no inboxes. A hook sends them, and nothing removes their entries.
        self.logs = [f"{STEADY}/{round.name}-sent{number}" for number in range(2)]
        self.imported = f"{round.name}-inbox/{IMPORTED}"
        self.inboxes = [f"{round.name}-inbox/{key}" for key in [*INBOXES, IMPORTED]] if has_inboxes else []

    def write(self):
        if self.inboxes:
            kinds = ["inbox", ENTRY_FIELDS]
            # The second is too early, and the third lies in the future. So even a slow run has both refusals.
            for age_days in [31, 32, -1]:
                first = Step("append", [self.imported], {"age_ms": age_days * DAY_MS, "state": READ, "hooks": "false"})
                self.round.setup.append(Send(kinds, self.order(), [first]))
            self.round.readers.append(Reader(kinds, "follower", ADMIN_USER, self.order(), [self.imported]))
            self.round.readers.append(Reader(kinds, "lookup", ADMIN_USER, self.order(), self.inboxes))
        for number in range(max(BACKENDS_MIN, self.size)):
            self.round.clients.append([self.any_send(number % self.size) for _ in range(SENDS_PER_CLIENT)])
        for fault in self.round.faults:
            self.add_batches_for_victim(fault)
        self.round.volleys.sort(key=lambda volley: volley.at_s)

    def order(self, first=None):
        return shuffled_nodes(self.dice, self.size, first)

    def add_batches_for_victim(self, fault):
        """A client often gives up before the 503 of a node that has just lost its majority. A volley waits for it."""
        for delay_s in [0, 0.2]:
            steps = [self.entries_step(self.logs)]
            send = Send([ENTRY_FIELDS, ENTRIES_BATCH], self.order(fault.order[0]), steps, is_retried=True)
            self.round.volleys.append(Volley(fault.delay_s + delay_s, [send]))

    def any_send(self, index):
        if self.inboxes and self.dice.random() < 0.7:
            step, kinds = self.inbox_step(), ["inbox", ENTRY_FIELDS]
        else:
            step = self.entries_step(self.logs) if self.dice.random() < 0.7 else self.append_step(self.logs)
            kinds = [ENTRY_FIELDS]
        kinds += [ENTRIES_BATCH] if step.action == "entries" else []
        is_retried = bool(step.ages) or step.action != "withdraw" and self.dice.random() < 0.6
        return Send(kinds, self.order(index) if is_retried else [index], [step], is_retried=is_retried)

    def inbox_step(self):
        topics = [topic for topic in self.inboxes if topic != self.imported]
        match self.dice.choices(list(BACKEND_ACTIONS), list(BACKEND_ACTIONS.values()))[0]:
            case "entries":
                return self.entries_step(self.inboxes)
            case "muted-pair":
                # A hook has hardly passed the first entry yet, so only the inherited mute keeps the second from it.
                name = {"id": self.dice.choice(COMMON_IDS)}
                fields = name | {"hooks": "false"}, name | {"quiet": "true"}
                return Step("entries", [self.dice.choice(topics)] * 2, fields=fields)
            case "append":
                return self.append_step(self.inboxes)
            case "batch":
                return Step("batch", topics, self.fields_for(topics[0], COMMON_IDS))
            case "repeat":
                return Step("append", [self.dice.choice(self.inboxes)], ages=(self.dice.randrange(5),))
            case "withdraw":
                return Step("withdraw", [self.imported], {"id": self.dice.choice(COMMON_IDS)})

    def append_step(self, topics):
        topic = self.dice.choice(topics)
        return Step("append", [topic], self.fields_for(topic, COMMON_IDS))

    def entries_step(self, topics):
        """It has two keys and two ids at most, so that keys repeat, and entries replace others of their batch."""
        subjects = self.dice.choices(self.dice.sample(topics, 2), k=self.dice.choice([2, 3, 5]))
        ids = self.dice.sample(COMMON_IDS, 2)
        defaults = {"hooks": "false"} if self.dice.random() < 0.1 else {}
        return Step("entries", subjects, defaults, fields=tuple(self.fields_for(topic, ids) for topic in subjects))

    def fields_for(self, topic, ids):
        fields = {"hooks": "false"} if self.dice.random() < 0.3 else {}
        if topic == self.imported:
            fields["age_ms"] = self.dice.choice(IMPORTED_AGES_MS)
        elif self.dice.random() < 0.2:
            fields["age_ms"] = self.dice.choice(RECENT_AGES_MS)
        if topic in self.inboxes:
            fields["id"] = self.dice.choice(ids)
            # An entry can't have both `quiet` and `state`.
            fields |= self.dice.choice([{}, {"quiet": "true"}, {"state": self.dice.choice(STATES)}])
        return fields
