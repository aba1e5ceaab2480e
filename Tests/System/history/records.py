"""A history: what the clients asked, what they were told and shown, and what the nodes held at the end.

Times are seconds since the run began, on the clients' one clock. Only an entry's `time_ms` is in Unix milliseconds.
Each entry and value is a number that is used once. A topic is `table/key`.
"""

from dataclasses import dataclass, field, replace
from enum import Enum

from history.linearizable import NEVER

ADMIN_USER, ANONYMOUS = "admin", "anonymous"
#: The subject of the settings that CONFIG SET changes.
OPTIONS = "options"
#: What a Read has found, if it has no number.
A_LOG, A_VALUE = "a log", "a value"
#: A node's clock may be this far from the clients' clock, because it follows the stamps of the other nodes.
CLOCK_SLACK_S = 1
UNREAD, READ, ARCHIVED = STATES = "unread", "read", "archived"
#: The errors for an entry's `time` begin with these words.
TOO_EARLY, IN_THE_FUTURE = TIME_ERRORS = "time must be later than", "time lies in the future"


class Outcome(Enum):
    ACKNOWLEDGED = "acknowledged"
    REFUSED = "refused"
    #: It may take effect at any later time, or never.
    UNKNOWN = "unknown"


@dataclass(frozen=True)
class Call:
    """One request and its reply. `request` and `reply` are only for people."""

    began: float
    ended: float
    outcome: Outcome = Outcome.ACKNOWLEDGED
    node: str = "node1"
    user: str = ADMIN_USER
    #: The calls of one connection have rising positions.
    connection: int = None
    position: int = 0
    request: str = ""
    reply: str = ""
    #: Whether a majority has agreed on a PUT or DELETE. None if the reply does not tell.
    is_agreed: bool = None

    @property
    def is_acknowledged(self):
        return self.outcome is Outcome.ACKNOWLEDGED

    @property
    def is_refused(self):
        return self.outcome is Outcome.REFUSED

    @property
    def done_at(self):
        return self.ended if self.is_acknowledged else NEVER

    def precedes(self, other):
        """Whether it has certainly taken effect before the other one."""
        return self.done_at < other.began or self.precedes_on_connection(other)

    def precedes_on_connection(self, other):
        is_same = self.connection is not None and self.connection == other.connection
        return is_same and self.is_acknowledged and self.position < other.position


@dataclass(frozen=True)
class Append:
    """A retry is another Append with the same number."""

    call: Call
    topic: str
    number: int
    offset: str = None
    #: PostgreSQL acknowledges it, and a node applies it later.
    is_deferred: bool = False
    #: Its refusal names the rule `consistency`.
    is_against_rule: bool = False
    id: str = None
    is_quiet: bool = False
    #: False for `hooks=false`.
    allows_hooks: bool = True
    #: Its `state` and its `time`, if it has them.
    state: str = None
    time_ms: int = None
    #: The number of its request, if that is a batch of `entries`. A batch's entries have rising numbers.
    batch: int = None
    #: The status of its error over HTTP or WebSocket, and the one of TIME_ERRORS that the error has.
    error_status: int = None
    time_error: str = None

    @property
    def is_muted(self):
        return not self.allows_hooks or self.time_ms is not None


@dataclass(frozen=True)
class EntryDeletion:
    call: Call
    topic: str
    number: int


@dataclass(frozen=True)
class Withdrawal:
    """It removes the entry with an id."""

    call: Call
    topic: str
    id: str
    #: It has found none.
    has_missed: bool = False


@dataclass(frozen=True)
class Mark:
    """It has either `offsets` or `up_to`."""

    call: Call
    topic: str
    state: str
    offsets: tuple = ()
    up_to: str = ""


@dataclass(frozen=True)
class Write:
    """It replaces whatever the key holds. Without a number it is a deletion."""

    call: Call
    topic: str
    number: int = None
    #: A deletion by prefix takes only the keys that its node knows.
    may_skip: bool = False
    #: The deletion has found nothing.
    has_missed: bool = False


@dataclass(frozen=True)
class Read:
    """A GET, or an append that is refused because its key holds a value."""

    call: Call
    topic: str
    #: A value's number, A_VALUE, A_LOG or None.
    found: object


@dataclass(frozen=True)
class Trim:
    call: Call
    topic: str
    keep: int


@dataclass(frozen=True)
class Expiry:
    call: Call
    topic: str
    ttl_s: float
    #: Later requests renew it.
    is_sliding: bool = False


@dataclass(frozen=True)
class Change:
    """Of a table's rule, an option, a log's own retention, a hook's `url`, or whether a user is `signed_in`."""

    call: Call
    subject: str
    name: str
    value: object


@dataclass(frozen=True)
class Opening:
    """A node has accepted the request for a stream."""

    call: Call
    table: str


@dataclass(frozen=True)
class Seen:
    number: int
    #: None for a reader of Durable Streams, which gets entries without their offsets.
    offset: str
    at: float
    #: The node has said that entries before this one may be missing.
    follows_gap: bool = False
    id: str = None
    state: str = None
    time_ms: int = None


@dataclass
class View:
    """The entries of one log that one reader got, in the order of their arrival. A page has the oldest first."""

    topic: str
    #: A user, or a hook.
    reader: str
    #: How it got them, for people.
    source: str
    seen: list = field(default_factory=list)
    #: Only for a hook: where the entries were sent.
    url: str = None
    #: Hooks and subscribers of a prefix may get an entry again, and may miss some.
    is_exact: bool = True
    #: It has followed the log from its start, until the first copies were read.
    is_complete: bool = False


@dataclass
class Page(View):
    """All entries of an inbox that have one of these states, and this id if it names one."""

    began: float = 0
    at: float = 0
    unread: int = 0
    revision: int = 0
    states: tuple = STATES
    id: str = None
    #: The `unread` of the log's summary, if that was read too and had the same ETag.
    summary_unread: int = None

    def __post_init__(self):
        self.is_exact = self.states == STATES and not self.id

    def __str__(self):
        return f"{len(self.seen)} entries, {self.unread} unread and the revision {self.revision}"

    @property
    def last_offset(self):
        return self.seen[-1].offset if self.seen else ""

    @property
    def rows(self):
        return [(seen.number, seen.id, seen.state, seen.time_ms) for seen in self.seen]

    @property
    def contents(self):
        return self.rows, self.unread, self.revision


@dataclass
class Copy:
    """What one node holds at one of the stages of the end."""

    node: str
    stage: str
    #: When its reading began and ended.
    began: float
    at: float
    #: By topic: a list of Seen for a log, a number for a value, or None.
    records: dict = field(default_factory=dict)
    #: By subject and name, as in Change.
    settings: dict = field(default_factory=dict)
    #: By topic, the Page of each inbox.
    inboxes: dict = field(default_factory=dict)

    def log(self, topic):
        record = self.records.get(topic)
        return record if isinstance(record, list) else []


@dataclass
class Backup:
    """One run of the command. Its call is acknowledged if the exit code was 0."""

    name: str
    call: Call
    #: What a node holds after the restore into a folder, and another after the restore by URL.
    copies: list = field(default_factory=list)
    #: How often the upload of the restore by URL was held back.
    pause_count: int = 0
    #: Why there are no such copies.
    failure: str = None


@dataclass
class Strike:
    kind: str
    text: str
    began: float
    ended: float = NEVER
    #: The nodes that may have forgotten what they knew.
    forgetful: tuple = ()


@dataclass(frozen=True)
class Isolation:
    """All this time, the node was a member that could reach no other."""

    node: str
    since: float
    until: float


@dataclass
class History:
    size: int = 3
    #: When the run began, in Unix milliseconds.
    began_ms: int = 0
    #: By user: "granted" if the user's token lists the tables, and otherwise "account".
    roles: dict = field(default_factory=dict)
    #: By user, when the credential was made, unless that was before the first round.
    issued_at: dict = field(default_factory=dict)
    #: By node, how many seconds its clock is ahead.
    skews: dict = field(default_factory=dict)
    #: Append, EntryDeletion, Withdrawal, Mark, Write, Read, Trim, Expiry and Change.
    effects: list = field(default_factory=list)
    views: list = field(default_factory=list)
    openings: list = field(default_factory=list)
    #: By topic, the Page that the follower of an inbox shows.
    devices: dict = field(default_factory=dict)
    #: By topic, the operations on a key of a strong table.
    registers: dict = field(default_factory=dict)
    copies: list = field(default_factory=list)
    backups: list = field(default_factory=list)
    #: By hook, the table that it sends.
    hooks: dict = field(default_factory=dict)
    #: The run has waited for the hooks until then. None if it has ended before that.
    hooks_awaited_at: float = None
    strikes: list = field(default_factory=list)
    isolations: list = field(default_factory=list)
    #: Until then the cluster grew, and its first node may have been a single one.
    grown_at: float = -NEVER
    #: By action and protocol, the last refusal of each that has never been acknowledged. It tests nothing.
    useless: dict = field(default_factory=dict)
    #: What ended the run early: a crash, a cluster that does not heal, or a status that lies.
    breakdown: str = None

    @property
    def clock_slack_s(self):
        return CLOCK_SLACK_S + max(map(abs, self.skews.values()), default=0)

    def time_ms_at(self, second):
        return self.began_ms + 1000 * second

    @property
    def completed_backups(self):
        return [backup for backup in self.backups if backup.call.is_acknowledged]

    def without_topics(self, topics):
        """The history as if nobody had written to them. No reader may have read them."""
        topics = set(topics)

        def trimmed(copy):
            return replace(copy, records={topic: one for topic, one in copy.records.items() if topic not in topics})

        effects = [one for one in self.effects if isinstance(one, Change) or one.topic not in topics]
        backups = [replace(one, copies=list(map(trimmed, one.copies))) for one in self.backups]
        return replace(self, effects=effects, copies=list(map(trimmed, self.copies)), backups=backups)


def table_of(topic):
    return topic.partition("/")[0]


def is_inbox(topic):
    """Only these logs get ids and marks. Nothing deletes them, and their entries never expire."""
    return table_of(topic).endswith("-inbox")


def is_redis_database(table):
    return table == "default" or table.startswith("db") and table[2:].isdigit()
