"""Full and busy nodes do everything that the guides describe, and then every inbox equals the model."""

import json
from contextlib import closing

import pytest

from harness.http1 import Connection, encode_request

from .chores import Rehearsal, wait_for
from .machines import BACKEND, OPERATOR
from .model import KEEP, difference
from .report import p99, table
from .sizes import SHORT, SIZES
from .traffic import user_token

pytestmark = pytest.mark.root

PAGES_AT_ONCE = 50
COMPLAINTS = "unexplained.memory|memory_low|log lost entries"


def rehearse(rehearsal, only=None):
    """The backups come before the erasures and the lower `keep`, as `Model.backed_up` demands."""
    chores = ["do_nothing", "rush"] if rehearsal.size.is_cluster else ["do_nothing"]
    chores += ["take_snapshot", "announce", "kill", "back_up", "back_up_over_a_slow_link"]
    chores += ["check_directory", "restore_into_a_folder", "restore_to_a_url", "renew_certificate", "restart"]
    chores += ["audit", "replace_node"] if rehearsal.size.is_cluster else []
    chores += ["erase_users", "lower_keep"]
    chosen = only.split(",") if only else chores
    assert set(chosen) <= set(chores), f"the chores are {chores}"
    try:
        for name in chores:
            if name in chosen:
                getattr(rehearsal, name)()
    finally:
        # A write would wait for ever for a node that has crashed.
        if all(machine.is_running and machine.is_in_service.value for machine in rehearsal.machines):
            rehearsal.end_traffic()
            print("\n" + table(rehearsal.rows), flush=True)


def pages(machine, users):
    """Yields each user with the page of the whole inbox."""
    with closing(Connection(machine.origin(), machine.timeout_s)) as http:
        for first in range(0, len(users), PAGES_AT_ONCE):
            some = users[first : first + PAGES_AT_ONCE]
            http.send(
                b"".join(encode_request("GET", f"/inbox/entries/{user}?limit=1000", None, BACKEND) for user in some)
            )
            for user in some:
                reply = http.read()
                assert reply.status in (200, 404), reply
                yield user, json.loads(reply.body) if reply.status == 200 else {"entries": [], "unread": 0}


def check_inboxes(machine, model, count):
    untrimmed = range(count)

    def are_right():
        nonlocal untrimmed
        users, untrimmed = untrimmed, []
        for user, page in pages(machine, users):
            # A lower `keep` may still be on its way.
            if model.keep < KEEP and len(page["entries"]) > model.keep:
                untrimmed.append(user)
            else:
                assert not (reason := difference(page, model.inbox(user))), (
                    f"the inbox of {user} on {machine.name}: {reason}"
                )
        return not untrimmed

    wait_for(are_right, f"{machine.name} does not trim all inboxes")


def check_restored(machine, model, count, backup):
    machine.enter_service()
    for user, page in pages(machine, range(count)):
        reasons = [difference(page, inbox) for inbox in model.backed_up(user, backup.began, backup.ended)]
        assert None in reasons, f"the inbox of {user}, restored from the {backup.chore}: {reasons[0]}"
    machine.expect(200, "GET", "/hooks/unread", token=OPERATOR)
    machine.expect(200, "GET", "/hooks/phone", token=user_token(0))
    machine.forbid_log_lines(COMPLAINTS, f"{machine.name} has complained")
    machine.kill()


def await_nothing_missing(missing, what):
    try:
        wait_for(lambda: not missing(), what, seconds=120)
    except AssertionError:
        raise AssertionError(f"{what}: {len(found := missing())} users, such as {found[:3]}") from None


def check_deliveries(rehearsal):
    """Entries that were replaced or read since then may have been skipped, so only the others count."""
    model = rehearsal.model
    entries = {user: model.new_entries(user) for user in model.writes}

    def missing_on_screens():
        wanted = ((user, model.new_entries(user, since), seen) for user, since, seen in rehearsal.browsers.results())
        return [(user, lost) for user, new, seen in wanted if (lost := {offset for offset, _ in new} - set(seen))]

    def missing_emails():
        emails, _ = rehearsal.receivers.results()
        unread = ((user, {offset for offset, state in new if state == "unread"}) for user, new in entries.items())
        return [(user, lost) for user, offsets in unread if (lost := offsets - emails[user])]

    def missing_pushes():
        _, pushes = rehearsal.receivers.results()
        return [user for user in rehearsal.push_users if len(pushes[user]) < len(entries.get(user, ()))]

    await_nothing_missing(missing_on_screens, "browsers lack entries")
    await_nothing_missing(missing_emails, "the webhook lacks entries")
    await_nothing_missing(missing_pushes, "the push service lacks entries")
    rehearsal.browsers.stop()


def check_outcome(rehearsal):
    size, model = rehearsal.size, rehearsal.model
    check_deliveries(rehearsal)
    for row in rehearsal.rows:
        assert not (row.leaves_nodes_running and row.failures), f"{row.chore}: {row.failures[:3]}"
    for machine in rehearsal.machines:
        check_inboxes(machine, model, size.inboxes)
        machine.forbid_log_lines(COMPLAINTS, f"{machine.name} has complained")
    for machine in rehearsal.machines:
        machine.kill()
    for machine, backup in rehearsal.restored:
        check_restored(machine, model, size.inboxes, backup)


def missed_bars(rehearsal):
    """A sentence for each figure that is worse than we promise."""
    size, missed = rehearsal.size, []

    def judge(row, what, figure, bar):
        if not figure <= bar:
            missed.append(f"{row.chore}: {what} is {figure:,.2f}, and should be at most {bar:,}")

    for row in rehearsal.rows:
        if row.leaves_nodes_running and not size.is_cluster:
            judge(row, "the p99 of a push in ms", p99(row.push_ms), 20 if "announcement" in row.chore else 5)
        if size is SIZES["large"]:
            judge(row, "an inbox in KB", row.data_bytes / size.inboxes / 1000, 15)
            judge(row, "the peak of memory by the data", row.peak_bytes / row.data_bytes, 1.2)
            judge(row, "the start in s", row.start_s, 10)
            seconds_max = {"announcement": 10, "backup": 90, "restore into a folder": 90}
            judge(row, "the time in s", row.seconds, seconds_max.get(row.chore, row.seconds))
        if row.chore.endswith("writes a second"):
            judge(row, "the p99 of a write in ms", p99(row.write_ms), 25)
            judge(row, "the p99 of a push in ms", p99(row.push_ms), 25)
        if row.chore == "replace a node":
            judge(row, "the start in s", row.start_s, 120)
            failures = [reason for node, reason in row.failures if node != rehearsal.replaced.name]
            judge(row, f"the number of failures on other nodes, such as {failures[:1]},", len(failures), 0)
    return missed


# Its traffic has a fixed rate. Beside other tests, that would leave no processor time for the chores.
@pytest.mark.alone
@pytest.mark.timeout(1800)
def test_a_full_node_in_1_gb_does_its_chores_beside_traffic(home, pytestconfig):
    with Rehearsal(home, SHORT) as rehearsal:
        rehearse(rehearsal.open(), pytestconfig.getoption("--chores"))
        check_outcome(rehearsal)


@pytest.mark.measure
@pytest.mark.parametrize("name", SIZES)
def test_no_chore_disturbs_a_bystander(home, pytestconfig, name):
    with Rehearsal(home, SIZES[name]) as rehearsal:
        rehearse(rehearsal.open(), pytestconfig.getoption("--chores"))
        missed = missed_bars(rehearsal)
        print(*missed, sep="\n", flush=True)
        check_outcome(rehearsal)
    assert missed == []
