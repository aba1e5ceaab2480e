"""Small histories, written by hand: what the checker must reject, and what it must not."""

from dataclasses import replace

import pytest

from history.checker import check
from history.linearizable import Operation
from history.records import (
    A_LOG,
    A_VALUE,
    ANONYMOUS,
    OPTIONS,
    Append,
    Backup,
    Call,
    Change,
    Copy,
    EntryDeletion,
    Expiry,
    History,
    Isolation,
    Opening,
    Outcome,
    Read,
    Seen,
    Strike,
    Trim,
    View,
    Write,
)
from history.report import explain, summary

TOPIC, END = "t/k", 100
UNKNOWN, REFUSED = Outcome.UNKNOWN, Outcome.REFUSED


def at(second, outcome=Outcome.ACKNOWLEDGED, lasts=1, **more):
    return Call(second, second + lasts, outcome, **more)


def piped(position):
    return at(50, connection=1, position=position)


def plain(second):
    return at(second, node="node2", is_agreed=False)


def agreed(second):
    return at(second, node="node3", is_agreed=True)


def appends(*numbers):
    """Entry 1 is appended at 10 s, entry 2 at 20 s, and so on."""
    return [Append(at(10 * number), TOPIC, number) for number in numbers]


def rule(call, **rules):
    return Change(call, "t", *rules.popitem())


def log(*numbers, gap_before=None, offsets=None):
    return [
        Seen(number, offsets[number] if offsets else f"{number:04}", END, number == gap_before) for number in numbers
    ]


def history_of(effects, record, views=(), settings=None, topic=TOPIC, **more):
    """All nodes end with this record."""
    copies = [
        Copy(f"node{number}", "at the end", END - 1, END, {topic: record}, settings or {}) for number in (1, 2, 3)
    ]
    roles = {"ada": "granted", "bob": "account"}
    return History(effects=effects, views=list(views), copies=copies, roles=roles, **more)


def broken(*arguments, **more):
    return sorted({one.promise for one in check(history_of(*arguments, **more))})


SWAPPED = {2: "0001", 1: "0002"}
ENDINGS = {
    "all entries stay": (appends(1, 2, 3), log(1, 2, 3), []),
    "the newest entry is missing": (appends(1, 2), log(1), ["loss"]),
    "the log is gone": (appends(1), None, ["loss"]),
    "an append without a reply may be missing": ([Append(at(5, UNKNOWN), TOPIC, 9)], None, []),
    "or arrive much later": ([Append(at(5, UNKNOWN), TOPIC, 9), *appends(1)], log(1, 9), []),
    "two entries get one offset": (
        [Append(at(5), TOPIC, 1, "0002"), Append(at(5), TOPIC, 2, "0002"), Write(at(15), TOPIC)],
        None,
        ["order"],
    ),
    "a refused append is stored": ([Append(at(5, REFUSED), TOPIC, 9)], log(9), ["phantom"]),
    "a retry is stored too": ([Append(at(5, UNKNOWN), TOPIC, 1), *appends(1)], log(1, 1), ["repetition"]),
    "two entries change places": (appends(1, 2), log(2, 1, offsets=SWAPPED), ["order"]),
    "overlapping appends have any order": ([Append(at(5), TOPIC, n) for n in (1, 2)], log(2, 1, offsets=SWAPPED), []),
    "pipelined appends have one": ([Append(piped(n), TOPIC, n) for n in (1, 2)], log(2, 1, offsets=SWAPPED), ["order"]),
    "an entry has another offset": ([Append(at(5), TOPIC, 1, "0007")], log(1), ["order"]),
    "PostgreSQL's append may come late": ([Append(at(5), TOPIC, 9, is_deferred=True), *appends(1)], log(1, 9), []),
    "but it must come": ([Append(at(5), TOPIC, 9, is_deferred=True)], None, ["loss"]),
    # Deletions and values
    "a deletion takes the older entries": ([*appends(1, 2), Write(at(15), TOPIC)], log(2), []),
    "and no later one": ([*appends(1, 2), Write(at(15), TOPIC)], None, ["loss"]),
    "one without a reply may come late": ([*appends(1, 2), Write(at(5, UNKNOWN), TOPIC)], None, []),
    "but it leaves no older entry": ([*appends(1, 2), Write(at(5, UNKNOWN), TOPIC)], log(1), ["loss"]),
    "a refused deletion takes nothing": ([*appends(1), Write(at(15, REFUSED), TOPIC)], None, ["loss"]),
    "a deletion does nothing": ([*appends(1), Write(at(15), TOPIC)], log(1), ["overwrite"]),
    "as it may on a node that knows no log": ([*appends(1), Write(at(15, node="node2"), TOPIC)], log(1), []),
    "an append overtakes a deletion": ([Write(piped(1), TOPIC), Append(piped(2), TOPIC, 2)], None, ["loss"]),
    "a deletion overtakes an append": (
        [*appends(1), Append(piped(1), TOPIC, 2), Write(piped(2), TOPIC)],
        log(2),
        ["overwrite"],
    ),
    "a PUT replaces the log": ([*appends(1), Write(at(15), TOPIC, 7)], 7, []),
    "and is lost": ([*appends(1), Write(at(15), TOPIC, 7)], None, ["overwrite"]),
    "plain writes of one connection change places": ([Write(piped(n), TOPIC, n) for n in (1, 2)], 1, ["overwrite"]),
    "or are lost without a fault": ([Write(at(5), TOPIC, 1)], None, ["overwrite"]),
    "a long ttl excuses no lost PUT": (
        [*appends(1), Expiry(at(10), TOPIC, 3600), Write(at(15), TOPIC, 7)],
        None,
        ["overwrite"],
    ),
    "a deletion that finds nothing takes nothing": (
        [*appends(1), Write(at(15), TOPIC, has_missed=True)],
        None,
        ["loss"],
    ),
    "a PUT behind the first append of its connection holds": (
        [Append(piped(1), TOPIC, 1), Write(piped(2), TOPIC, 7)],
        log(1),
        ["overwrite"],
    ),
    "so does a deletion behind the rule": (
        [Write(plain(1), TOPIC, 7), rule(at(5), consistency="ordered"), Write(at(15), TOPIC)],
        7,
        ["overwrite"],
    ),
    # Plain writes of a node that is behind
    "a plain PUT loses against a log": ([*appends(1), Write(plain(15), TOPIC, 7)], log(1), []),
    "and must not replace it": ([*appends(1), Write(plain(15), TOPIC, 7)], 7, ["loss"]),
    "nor an agreed value": ([Write(agreed(5), TOPIC, 1), Write(plain(15), TOPIC, 7)], 7, ["overwrite"]),
    "nor an agreed tombstone": ([Write(agreed(5), TOPIC), Write(plain(15), TOPIC, 7)], 7, ["overwrite"]),
    "a plain deletion loses too": ([Write(agreed(5), TOPIC, 1), Write(plain(15), TOPIC)], None, ["overwrite"]),
    "an agreed deletion may miss a plain PUT": (
        [Write(plain(5), TOPIC, 7), Write(agreed(15), TOPIC, has_missed=True)],
        7,
        [],
    ),
    "but no agreed one": ([Write(agreed(5), TOPIC, 7), Write(agreed(15), TOPIC, has_missed=True)], 7, ["overwrite"]),
    # What a connection finds
    "a read finds the PUT before it": ([Write(piped(1), TOPIC, 7), Read(piped(2), TOPIC, 7)], 7, []),
    "or overtakes it": ([Write(piped(1), TOPIC, 7), Read(piped(2), TOPIC, None)], 7, ["connection"]),
    "or is overtaken": ([Read(piped(1), TOPIC, A_LOG), Append(piped(2), TOPIC, 1)], log(1), ["connection"]),
    "an append finds the value that is deleted before it": (
        [Write(piped(1), TOPIC, 7), Write(piped(2), TOPIC), Read(piped(3), TOPIC, A_VALUE)],
        None,
        ["connection"],
    ),
    "another connection may have written": (
        [Write(piped(1), TOPIC, 7), Write(at(50), TOPIC, 8), Read(piped(2), TOPIC, 8)],
        8,
        [],
    ),
    "nobody wrote the value": ([], 7, ["phantom"]),
    "one entry is deleted": ([*appends(1, 2, 3), EntryDeletion(at(40), TOPIC, 2)], log(1, 3), []),
    "and stays": ([*appends(1, 2), EntryDeletion(at(40), TOPIC, 2)], log(1, 2), ["overwrite"]),
    # Retention
    "keep leaves the newest": ([rule(at(1), keep=2), *appends(1, 2, 3)], log(2, 3), []),
    "and no fewer": ([rule(at(1), keep=2), *appends(1, 2, 3)], log(3), ["loss"]),
    "keep was lifted in time": ([rule(at(1), keep=2), rule(at(25), keep=0), *appends(1, 2, 3)], log(2, 3), ["loss"]),
    "keep was lifted too late": ([rule(at(1), keep=2), rule(at(35), keep=0), *appends(1, 2, 3)], log(2, 3), []),
    "keep may not have been lifted": ([rule(at(1), keep=1), rule(at(5, UNKNOWN), keep=0), *appends(1, 2)], log(2), []),
    "a log has its own keep": ([Change(at(1), TOPIC, "keep", 1), *appends(1, 2)], log(2), []),
    "a trim counts the entries before it": ([*appends(1, 2, 3), Trim(at(25), TOPIC, 1)], log(2, 3), []),
    "and no later ones": ([*appends(1, 2, 3), Trim(at(25), TOPIC, 1)], log(3), ["loss"]),
    "a trim does nothing": ([*appends(1, 2, 3), Trim(at(25), TOPIC, 1)], log(1, 2, 3), ["overwrite"]),
    "keep_for drops old entries": ([rule(at(1), keep_for=85), *appends(1, 2)], log(2), []),
    "and no young ones": ([rule(at(1), keep_for=85), *appends(1, 2)], None, ["loss"]),
    "keep_for was raised in time": ([rule(at(1), keep_for=9), rule(at(12), keep_for=999), *appends(1)], None, ["loss"]),
    "a log expires": ([*appends(1, 3), Expiry(at(10), TOPIC, 5)], log(3), []),
    "and takes no later log along": ([*appends(1, 3), Expiry(at(10), TOPIC, 5)], None, ["loss"]),
    "a log expires too early": ([*appends(1), Expiry(at(10), TOPIC, 3600)], None, ["loss"]),
}


@pytest.mark.parametrize(("effects", "record", "promises"), ENDINGS.values(), ids=ENDINGS)
def test_what_a_key_holds_at_the_end(effects, record, promises):
    assert broken(effects, record) == promises


PRIVATE, REVOKED = rule(at(1), read="granted"), Change(at(5), "ada", "signed_in", False)
HOOK = Change(at(1), "hook", "url", "old")
#: Each reader gets entry 1, which is appended at 10 s.
READINGS = {
    "a table is public at first": ([], ANONYMOUS, []),
    "a private table": ([PRIVATE], ANONYMOUS, ["leak"]),
    "admits a token that lists it": ([PRIVATE], "ada", []),
    "and no other user": ([PRIVATE], "bob", ["leak"]),
    "it became private after the append": ([rule(at(15), read="granted")], ANONYMOUS, []),
    "or during it": ([rule(at(9.5), read="granted")], ANONYMOUS, []),
    "or perhaps never": ([rule(at(1, UNKNOWN), read="granted")], ANONYMOUS, []),
    "it was opened again": ([PRIVATE, rule(at(50), read="public")], ANONYMOUS, []),
    "but only after the reading": ([PRIVATE, rule(at(END + 1), read="public")], ANONYMOUS, ["leak"]),
    "two changes overlap": ([PRIVATE, rule(at(1), read="public")], ANONYMOUS, []),
    "the option is the default": ([Change(at(1), OPTIONS, "table-read", "admin")], "ada", ["leak"]),
    "a rule beats it": ([Change(at(1), OPTIONS, "table-read", "admin"), PRIVATE], "ada", []),
    "a revoked user": ([PRIVATE, REVOKED], "ada", ["leak"]),
    "may read what anybody may": ([REVOKED], "ada", []),
    "a hook": ([HOOK], "hook", []),
    "that was deleted": ([HOOK, Change(at(5), "hook", "url", None)], "hook", ["leak"]),
    "that was moved": ([HOOK, Change(at(5), "hook", "url", "new")], "hook", ["leak"]),
    "that was deleted after the append": ([HOOK, Change(at(15), "hook", "url", None)], "hook", []),
}


@pytest.mark.parametrize(("guards", "reader", "promises"), READINGS.values(), ids=READINGS)
def test_who_may_get_an_entry(guards, reader, promises):
    view = View(TOPIC, reader, "stream", log(1), url="old" if reader == "hook" else None)
    assert broken([*guards, *appends(1)], log(1), [view]) == promises


@pytest.mark.parametrize(
    ("guards", "promises"),
    [
        ([], []),
        ([REVOKED], ["trespass"]),
        ([rule(at(1), write="admin")], ["trespass"]),
        ([rule(at(10), write="admin")], []),
    ],
)
def test_who_may_append(guards, promises):
    assert broken([*guards, Append(at(10, user="ada"), TOPIC, 1)], log(1)) == promises


def test_an_account_may_append_only_where_every_user_may():
    append = Append(at(10, user="bob"), TOPIC, 1)
    assert broken([rule(at(1), write="authenticated"), append], log(1)) == []
    assert broken([rule(at(1), write="granted"), append], log(1)) == ["trespass"]


FAILED_TRY = replace(REVOKED, call=at(2, UNKNOWN, node="node2"))


def test_a_repeat_that_gets_200_completes_a_sign_out():
    append, view = Append(at(10, user="ada"), TOPIC, 1), View(TOPIC, "ada", "stream", log(1))
    assert broken([PRIVATE, FAILED_TRY, append], log(1), [view]) == []
    assert broken([PRIVATE, FAILED_TRY, REVOKED, append], log(1), [view]) == ["leak", "trespass"]


#: Ada's batch runs from 3 to 20 s, and has entry 1. The guards, when the admin sends entry 2, and the log.
SLOW_BATCHES = {
    "nothing shows when it reached the log": ([REVOKED], 10, log(1, 2), []),
    "it lands behind an entry that was sent after the 200": ([REVOKED], 10, log(2, 1, offsets=SWAPPED), ["trespass"]),
    "or behind one that was sent before it": ([REVOKED], 5.5, log(2, 1, offsets=SWAPPED), []),
    "the revocation got no 200": ([FAILED_TRY], 10, log(2, 1, offsets=SWAPPED), []),
}


@pytest.mark.parametrize(("guards", "second", "record", "promises"), SLOW_BATCHES.values(), ids=SLOW_BATCHES)
def test_a_batch_that_began_before_a_revocation(guards, second, record, promises):
    effects = [*guards, Append(at(3, lasts=17, user="ada"), TOPIC, 1), Append(at(second), TOPIC, 2)]
    assert broken(effects, record) == promises


KILL, PARTITION = Strike("kill", "node1", 7, 8), Strike("partition", "node1", 7, 30)
#: The guards, the request for ada's stream, and what else the history has. Node1 confirms the revocation at 6 s.
OPENINGS = {
    "after the 200": ([PRIVATE, REVOKED], at(10, user="ada"), {}, ["admission"]),
    "before it": ([PRIVATE, REVOKED], at(5.5, user="ada"), {}, []),
    "without a 200": ([PRIVATE, FAILED_TRY], at(10, user="ada", node="node2"), {}, []),
    "on a node that may not know it yet": ([PRIVATE, REVOKED], at(10, user="ada", node="node2"), {}, []),
    "in a public table": ([REVOKED], at(10, user="ada"), {}, []),
    "after a partition": ([PRIVATE, REVOKED], at(10, user="ada"), {"strikes": [PARTITION]}, ["admission"]),
    "after a member's crash": ([PRIVATE, REVOKED], at(10, user="ada"), {"strikes": [KILL]}, []),
    "after a single node's": ([PRIVATE, REVOKED], at(10, user="ada"), {"strikes": [KILL], "size": 1}, ["admission"]),
}


@pytest.mark.parametrize(("guards", "call", "more", "promises"), OPENINGS.values(), ids=OPENINGS)
def test_when_a_revoked_user_may_open_a_stream(guards, call, more, promises):
    assert broken(guards, None, openings=[Opening(call, "t")], **more) == promises


@pytest.mark.parametrize(
    ("old", "new", "promises"), [(False, True, []), (True, True, ["rule"]), (False, False, ["rule"])]
)
def test_a_revocation_ends_the_old_token_and_spares_the_next_whatever_the_clocks_say(old, new, promises):
    effects = [REVOKED, Change(at(7), "ada-again", "signed_in", True)]
    settings = {("ada", "signed_in"): old, ("ada-again", "signed_in"): new}
    assert broken(effects, None, settings=settings, skews={"node1": -20}) == promises


@pytest.mark.parametrize(("keep_for", "promises"), [(105, []), (115, ["loss"])])
def test_a_skewed_clock_lets_an_entry_expire_early_by_its_skew(keep_for, promises):
    effects = [rule(at(1), keep_for=keep_for), *appends(1)]
    assert (broken(effects, None), broken(effects, None, skews={"node2": -20})) == (["loss"], promises)


@pytest.mark.parametrize(
    ("numbers", "promises"),
    [([1, 2, 3], []), ([2], []), ([1, 3], ["gap"]), ([1, 2, 2], ["repetition"]), ([2, 1], ["order"])],
)
def test_what_a_reader_of_durable_streams_gets(numbers, promises):
    """The appends overlap, so only the offsets tell their order. The reader gets none."""
    view = View(TOPIC, ANONYMOUS, "a long poll", [Seen(number, None, END) for number in numbers])
    assert broken([Append(at(5), TOPIC, number) for number in (1, 2, 3)], log(1, 2, 3), [view]) == promises


def test_a_reader_of_durable_streams_may_get_an_entry_whose_offset_nobody_knows():
    effects = [*appends(1, 2, 3), EntryDeletion(at(40), TOPIC, 1), EntryDeletion(at(40), TOPIC, 3)]
    view = View(TOPIC, ANONYMOUS, "a long poll", [Seen(number, None, 35) for number in (1, 2, 3)])
    assert broken(effects, log(2), [view]) == []


@pytest.mark.parametrize(
    ("seen", "more", "promises"),
    [
        (log(2), {}, []),
        (log(1, 3), {}, ["gap"]),
        (log(1, 3, gap_before=3), {}, ["gap"]),
        (log(1, 2), {"is_complete": True}, ["gap"]),
        (log(1, 2, 2), {}, ["repetition"]),
        (log(2, 1), {}, ["order"]),
        (log(3, 1, 1), {"is_exact": False}, []),
    ],
)
def test_what_a_subscriber_gets(seen, more, promises):
    assert broken(appends(1, 2, 3), log(1, 2, 3), [View(TOPIC, ANONYMOUS, "stream", seen, **more)]) == promises


def test_a_subscriber_may_miss_what_retention_has_dropped_if_it_is_told():
    effects = [rule(at(1), keep=1), *appends(1, 2, 3)]
    assert broken(effects, log(3), [View(TOPIC, ANONYMOUS, "stream", log(1, 3, gap_before=3))]) == []
    assert broken(effects, log(3), [View(TOPIC, ANONYMOUS, "stream", log(1, 3))]) == ["gap"]


def test_a_subscriber_and_the_nodes_agree_on_the_order_of_overlapping_appends():
    view = View(TOPIC, ANONYMOUS, "stream", log(2, 1, offsets=SWAPPED))
    assert "order" in broken([Append(at(5), TOPIC, number) for number in (1, 2)], log(1, 2), [view])


@pytest.mark.parametrize(("seen_at", "promises"), [(50, ["loss"]), (END + 1, [])])
def test_an_entry_that_a_reader_has_got_must_stay(seen_at, promises):
    view = View(TOPIC, ANONYMOUS, "stream", [Seen(9, "0009", seen_at)])
    assert broken([Append(at(5, UNKNOWN), TOPIC, 9)], None, [view]) == promises


def test_a_revoked_user_must_not_append_without_a_reply_either():
    append = Append(at(10, UNKNOWN, user="ada"), TOPIC, 1)
    assert (broken([REVOKED, append], None), broken([REVOKED, append], log(1))) == ([], ["trespass"])


def test_a_write_on_a_node_that_is_cut_off_does_not_replace_an_agreed_log():
    effects = [*appends(1), Write(at(15, node="node2"), TOPIC, 7)]
    assert (broken(effects, 7), broken(effects, 7, isolations=[Isolation("node2", 2, 30)])) == ([], ["loss"])


def test_a_plain_write_to_another_key_outlasts_a_partition_but_perhaps_no_crash():
    effects = [Write(plain(15), TOPIC, 7)]
    assert broken(effects, None, strikes=[Strike("partition", "node2", 2, 30)]) == ["overwrite"]
    assert broken(effects, None, strikes=[Strike("kill", "node2", 16, 30)]) == []


def test_two_nodes_lose_no_append_either():
    assert broken(appends(1, 2), log(1), size=2, strikes=[Strike("partition", "node2", 2, 30)]) == ["loss"]


def test_a_node_with_a_new_disk_may_take_a_write_as_a_plain_one():
    wipe = Strike("wipe", "node1", 12, 13, forgetful=("node1",))
    assert broken([*appends(1), Write(at(15), TOPIC)], log(1), strikes=[wipe]) == []


@pytest.mark.parametrize(
    ("effects", "before", "after", "promises"),
    [
        ([Append(at(5, UNKNOWN), TOPIC, 9)], log(9), None, ["loss"]),
        ([Append(at(5, UNKNOWN), TOPIC, 9)], None, log(9), []),
        ([Write(at(5), TOPIC, number) for number in (1, 2)], 1, 2, ["divergence"]),
        ([rule(at(1), keep_for=91), *appends(1)], log(1), None, []),
    ],
)
def test_what_a_restart_may_change(effects, before, after, promises):
    history = history_of(effects, before)
    later = [replace(seen, at=END + 9) for seen in after] if isinstance(after, list) else after
    history.copies += [Copy(copy.node, "after a restart", END + 8, END + 9, {TOPIC: later}) for copy in history.copies]
    assert sorted({one.promise for one in check(history)}) == promises


@pytest.mark.parametrize(
    ("changes", "shown", "promises"),
    [
        (["eventual"], "ordered", ["rule"]),
        (["eventual", "ordered"], "ordered", []),
        (["strong", "ordered"], "strong", ["rule"]),
        (["strong"], "eventual", ["rule"]),
        (["ordered", "eventual"], "eventual", ["consistency"]),
    ],
)
def test_which_consistency_a_table_ends_with(changes, shown, promises):
    effects = [rule(at(10 * index), consistency=value) for index, value in enumerate(changes)]
    assert broken(effects, None, settings={("t", "consistency"): shown}) == promises


@pytest.mark.parametrize(
    ("table", "shown", "promises"),
    [("t", "ordered", []), ("t", "eventual", ["rule"]), ("db1", "eventual", []), ("db1", "ordered", ["rule"])],
)
def test_a_log_orders_its_table_unless_that_is_a_redis_database(table, shown, promises):
    topic, settings = f"{table}/k", {(table, "consistency"): shown}
    assert broken([Append(at(5), topic, 1)], log(1), topic=topic, settings=settings) == promises


EVENTUAL, VALUE = rule(at(1), consistency="eventual"), Write(at(1), "t/value", 7)
BY_USER = Append(at(10, user="ada"), TOPIC, 1)
#: Each table ends with entry 1, which is appended at 10 s.
FIRST_LOGS = {
    "in an eventual table": ([EVENTUAL, *appends(1)], ["consistency"]),
    "that was ordered in time": ([EVENTUAL, rule(at(5), consistency="ordered"), *appends(1)], []),
    "or too late": ([EVENTUAL, rule(at(15), consistency="ordered"), *appends(1)], ["consistency"]),
    "together with the rule": ([rule(at(10), consistency="eventual"), *appends(1)], ["consistency"]),
    "before the rule": ([*appends(1), rule(at(15), consistency="eventual")], ["consistency"]),
    "which is refused": ([*appends(1), rule(at(15, REFUSED), consistency="eventual")], []),
    "of a user": ([BY_USER], []),
    "of a user beside a value": ([VALUE, BY_USER], ["consistency"]),
    "after the rule": ([VALUE, rule(at(5), consistency="ordered"), BY_USER], []),
    "of the admin beside a value": ([VALUE, *appends(1)], []),
    "after a refusal without a reason": (
        [VALUE, Append(at(5, REFUSED), TOPIC, 9, is_against_rule=True), *appends(1)],
        ["consistency"],
    ),
    "after a user was refused": (
        [VALUE, Append(at(5, REFUSED, user="ada"), TOPIC, 9, is_against_rule=True), *appends(1)],
        [],
    ),
}


@pytest.mark.parametrize(("effects", "promises"), FIRST_LOGS.values(), ids=FIRST_LOGS)
def test_a_first_log(effects, promises):
    assert broken(effects, log(1)) == promises


def test_two_rules_that_arrive_together_both_hold():
    changes = [rule(at(1), read="granted"), rule(at(1), keep=50)]
    assert broken(changes, None, settings={("t", "read"): "granted", ("t", "keep"): 50}) == []
    assert broken(changes, None, settings={("t", "read"): "public", ("t", "keep"): 50}) == ["rule"]


def test_a_redis_database_may_lose_entries_only_in_a_fault_of_a_cluster():
    effects, kill = [Append(at(5), "db1/k", 1)], [Strike("kill", "node1", 6)]
    assert broken(effects, None, topic="db1/k") == ["loss"]
    assert broken(effects, None, topic="db1/k", strikes=kill, size=1) == ["loss"]
    assert broken(effects, None, topic="db1/k", strikes=kill) == []
    assert broken([Change(at(1), "db1", "consistency", "strong"), *effects], None, topic="db1/k", strikes=kill) == [
        "loss"
    ]


def test_the_rules_of_a_redis_database_may_reach_another_node_later():
    effects = [Change(at(1), "db1", "write", "admin"), Append(at(2.1, user="ada", node="node2"), "db1/k", 1)]
    assert broken(effects, log(1), topic="db1/k") == []


def test_replicas_must_agree_on_an_append_without_a_reply():
    history = history_of([Append(at(5, UNKNOWN), TOPIC, 9)], log(9))
    history.copies[2] = replace(history.copies[2], records={TOPIC: None})
    assert [one.promise for one in check(history)] == ["divergence"]


def test_a_strong_key_must_not_go_back():
    operations = [Operation(1, 2, "SET", "7", "OK"), Operation(3, 4, "GET", None, None)]
    assert broken([], None, registers={"db9/k": operations}) == ["linearizability"]


MOVED_HOOK, DELETED_HOOK = Change(at(15), "hook", "url", "new"), Change(at(50), "hook", "url", None)
#: What happens beside the appends of the entries 1 and 2, what the log ends with, and what the hook gets.
DELIVERIES = {
    "it gets all": ([HOOK], log(1, 2), log(1, 2), []),
    "and may get one again": ([HOOK], log(1, 2), log(1, 2, 1), []),
    "it misses one": ([HOOK], log(1, 2), log(2), ["delivery"]),
    "that came before the hook": ([Change(at(15), "hook", "url", "old")], log(1, 2), log(2), []),
    "or together with it": ([Change(at(10), "hook", "url", "old")], log(1, 2), log(2), []),
    "that was deleted": ([HOOK, EntryDeletion(at(40), TOPIC, 1)], log(2), log(2), []),
    "that was trimmed": ([HOOK, rule(at(1), keep=1)], log(2), log(2), []),
    "that is about to expire": ([HOOK, rule(at(1), keep_for=95)], log(1, 2), log(2), []),
    "that expires tomorrow": ([HOOK, rule(at(1), keep_for=86400)], log(1, 2), log(2), ["delivery"]),
    "whose append had no reply": ([HOOK, Append(at(25, UNKNOWN), TOPIC, 9)], log(1, 2, 9), log(1, 2), ["delivery"]),
    "that is quiet": ([HOOK, Append(at(25), TOPIC, 9, is_quiet=True)], log(1, 2, 9), log(1, 2), []),
    "a deleted hook drops what is pending": ([HOOK, DELETED_HOOK], log(1, 2), [], []),
    "so may one whose deletion had no reply": ([HOOK, replace(DELETED_HOOK, call=at(5, UNKNOWN))], log(1, 2), [], []),
    "a hook that is moved keeps it": ([HOOK, MOVED_HOOK], log(1, 2), [], ["delivery"]),
    "it gets one only after the run has waited": ([HOOK], log(1, 2), [*log(1), Seen(2, "0002", END + 9)], ["delivery"]),
}


@pytest.mark.parametrize(("effects", "record", "sent", "promises"), DELIVERIES.values(), ids=DELIVERIES)
def test_what_a_hook_must_get(effects, record, sent, promises):
    view = View(TOPIC, "hook", "a webhook", sent, url="old", is_exact=False)
    assert broken([*effects, *appends(1, 2)], record, [view], hooks={"hook": "t"}, hooks_awaited_at=END + 1) == promises


def restores(in_folder, by_url, settings=({}, {})):
    """The backup runs from 25 to 45 s. So entry 2 is the last one before it, and entry 5 the first one after it."""
    parts = zip(["a folder", "a node"], [in_folder, by_url], settings)
    copies = [Copy(way, "in backup1", END + 1, END + 2, {TOPIC: record}, rules) for way, record, rules in parts]
    return [Backup("backup1", at(25, lasts=20), copies)]


FIVE = appends(1, 2, 3, 4, 5)
#: The requests, what the cluster ends with, and what both restores hold.
BACKUPS = {
    "it has what came before it": (FIVE, log(1, 2, 3, 4, 5), log(1, 2), []),
    "and may have what came while it ran": (FIVE, log(1, 2, 3, 4, 5), log(1, 2, 3, 4), []),
    "but skips none of that": (FIVE, log(1, 2, 3, 4, 5), log(1, 2, 4), ["backup"]),
    "and has nothing later": (FIVE, log(1, 2, 3, 4, 5), log(1, 2, 3, 4, 5), ["backup"]),
    "it lacks the newest entry": (appends(1, 2), log(1, 2), log(1), ["backup"]),
    "or the oldest": (appends(1, 2), log(1, 2), log(2), ["backup"]),
    "it has another order": (appends(1, 2), log(1, 2), log(2, 1, offsets=SWAPPED), ["backup"]),
    "or another offset": ([Append(at(10), TOPIC, 1, "0001")], log(1), log(1, offsets=SWAPPED), ["backup"]),
    "it has a refused entry": ([Append(at(5, REFUSED), TOPIC, 9)], None, log(9), ["backup"]),
    "PostgreSQL's append may still be on its way": ([Append(at(5), TOPIC, 9, is_deferred=True)], log(9), None, []),
    "an earlier deletion holds": ([*appends(1), Write(at(15), TOPIC)], None, log(1), ["backup"]),
    "one while it runs may hold": ([*appends(1), Write(at(30), TOPIC)], None, None, []),
    "or not": ([*appends(1), Write(at(30), TOPIC)], None, log(1), []),
    "a later one excuses nothing": ([*appends(1), Write(at(50), TOPIC)], None, None, ["backup"]),
    "nor does a later keep": ([*appends(1, 2), rule(at(50), keep=1)], log(2), log(2), ["backup"]),
    "an old keep_for goes on": ([rule(at(1), keep_for=60), rule(at(50), keep_for=0), *appends(1)], log(1), None, []),
    "it has an old value": ([Write(agreed(5), TOPIC, 1), Write(agreed(15), TOPIC, 2)], 2, 1, ["backup"]),
}


@pytest.mark.parametrize(("effects", "record", "restored", "promises"), BACKUPS.values(), ids=BACKUPS)
def test_what_a_backup_must_hold(effects, record, restored, promises):
    assert broken(effects, record, backups=restores(restored, restored)) == promises


#: The requests, what the cluster ends with, and what each of the restores holds.
RESTORES = {
    "one loses an entry": (appends(1, 2), log(1, 2), log(1, 2), log(2), ["backup", "restore"]),
    "one has another value": ([Write(at(30), TOPIC, number) for number in (1, 2)], 2, 1, 2, ["restore"]),
    "one has not applied a new keep yet": ([*appends(1, 2), rule(at(24), keep=1)], log(2), log(2), log(1, 2), []),
    "one is read after an entry has expired": ([rule(at(1), keep_for=91), *appends(1)], log(1), log(1), None, []),
}


@pytest.mark.parametrize(("effects", "record", "in_folder", "by_url", "promises"), RESTORES.values(), ids=RESTORES)
def test_where_two_restores_must_agree(effects, record, in_folder, by_url, promises):
    assert broken(effects, record, backups=restores(in_folder, by_url)) == promises


@pytest.mark.parametrize(
    ("shown", "promises"),
    [(["granted", "granted"], []), (["public", "public"], ["backup"]), (["granted", "public"], ["backup", "restore"])],
)
def test_a_restore_keeps_a_table_private(shown, promises):
    backups = restores(None, None, [{("t", "read"): value} for value in shown])
    assert broken([PRIVATE, rule(at(50), read="public")], None, backups=backups) == promises


@pytest.mark.parametrize(("shown", "promises"), [("eventual", []), ("strong", ["backup"])])
def test_a_restore_lacks_the_later_rule_of_a_table_without_keys(shown, promises):
    backups = restores(None, None, [{("empty", "consistency"): shown}] * 2)
    assert broken([Change(at(50), "empty", "consistency", "strong")], None, backups=backups) == promises


@pytest.mark.parametrize(("issued_at", "promises"), [(20, ["backup"]), (30, [])])
def test_a_backup_must_know_only_the_credentials_that_came_before_it(issued_at, promises):
    backups = restores(None, None, [{("bob", "signed_in"): False}] * 2)
    assert broken([], None, backups=backups, issued_at={"bob": issued_at}) == promises


def test_a_backup_must_have_an_entry_that_a_reader_got_before_it():
    effects, backups = [Append(at(5, UNKNOWN), TOPIC, 9)], restores(None, None)
    early, late = [[View(TOPIC, ANONYMOUS, "stream", [Seen(9, "0009", second)])] for second in (20, 30)]
    assert broken(effects, log(9), early, backups=backups) == ["backup"]
    assert broken(effects, log(9), late, backups=backups) == []


def test_a_backup_may_lack_a_plain_write_only_in_a_fault():
    effects, backups = [Write(plain(15), TOPIC, 7)], restores(None, None)
    assert broken(effects, 7, backups=backups) == ["backup"]
    assert broken(effects, 7, backups=backups, strikes=[Strike("partition", "node2", 2, 50)]) == []


def test_a_backup_may_fail_but_one_that_is_complete_must_restore():
    assert broken([], None, backups=[Backup("backup1", at(25, REFUSED))]) == []
    assert broken([], None, backups=[Backup("backup1", at(25), failure="it ends with 1")]) == ["restore"]


def test_a_failure_names_the_promise_and_the_few_requests_that_matter():
    limit = rule(at(1, request="PUT /t keep=1", reply="200"), keep=1)
    lift = rule(at(5, request="PUT /t keep=0", reply="200", node="node2"), keep=0)
    lost = Append(at(10, request="POST /t/append/k #1", reply="201"), TOPIC, 1)
    strikes = [Strike("restart", "node3", 4, 12), Strike("kill", "node1", 60, 61)]
    history = history_of([limit, lift, lost, *appends(2, 3)], log(2, 3), strikes=strikes)
    assert explain(history, check(history)).splitlines() == [
        "loss: an acknowledged entry must stay until a deletion, a PUT or the retention in force removes it",
        "  t/k: at the end, #1 is missing on node1, node2, node3. Older ones that are lost too: 0",
        "    1.000 to   2.000 s  node1: PUT /t keep=1 -> 200",
        "    4.000 to  12.000 s  FAULT restart node3",
        "    5.000 to   6.000 s  node2: PUT /t keep=0 -> 200",
        "   10.000 to  11.000 s  node1: POST /t/append/k #1 -> 201",
    ]
    assert "3 acknowledged entries, of which 3 (100%) are protected" in summary(history)
