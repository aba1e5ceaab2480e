"""Makes requests wait, revokes their credential, and looks at what they have done."""

import time
from contextlib import ExitStack, closing

from harness import TIMEOUT_S
from revocation.protocols import Exchange, fill
from revocation.waits import write_later

RUNS_MAX = 5


class Attempt(ExitStack):
    """One user sends the request of one row, for a target that no other attempt has."""

    def __init__(self, row, user, wait):
        super().__init__()
        self.row, self.user, self.wait = row, user, wait
        self.target = row.target(user.node, user.admin, user, wait.new_key())
        self.target.create(wait.value)
        self.callback(self.target.close)
        self.state_before = None if row.shows else self.target.state()

    def __str__(self):
        return f"{self.row.request}, which got {self.exchange.received()[:15]!r} … {self.exchange.received()[-80:]!r}"

    def connect(self):
        exchange = Exchange(self.wait.node, self.row.request, self.user, self.target.names)
        self.exchange = self.enter_context(closing(exchange))

    def has_effect(self):
        if self.row.shows:
            return fill(self.row.shows, self.target.names).encode() in self.exchange.received()
        return self.target.state() != self.state_before

    def has_ended(self):
        """Whether there is nothing more to wait for: the reply is complete, or a stream has had its effect."""
        return self.exchange.is_over() or self.has_effect()


def settle(attempts):
    """Returns the attempts that do not end. They get more writes meanwhile, which an open stream would show."""
    end = time.monotonic() + TIMEOUT_S
    while (attempts := [one for one in attempts if not one.has_ended()]) and time.monotonic() < end:
        time.sleep(0.02)
        write_later(attempts)
    return attempts


def run_once(rows, revoked_user, other_user, wait):
    """Returns what the revoked user has achieved, and why this run may prove nothing.

    The other user sends the same requests. They are the controls: each must wait, and then have its effect.
    """
    with wait:
        attempts = [wait.enter_context(Attempt(row, user, wait)) for row in rows for user in (revoked_user, other_user)]
        revoked, controls = attempts[::2], attempts[1::2]
        wait.catch_up()
        for attempt in attempts:
            attempt.connect()
        wait.begin(attempts)
        early = [f"did not wait: {attempt}" for attempt in revoked if attempt.exchange.is_over()]
        revoked_user.revoke()
        early += [f"did not wait: {control}" for control in controls if control.exchange.is_over()]
        if not wait.is_holding():
            early.append("the wait ended before the revocation")
        wait.write_later(attempts)
        wait.release(attempts)
        if early:
            return [], early

        settle(controls)
        still_open = settle(revoked)
        wait.catch_up()
        doubts = [f"had no effect: {control}" for control in controls if not control.has_effect()]
        leaks = [f"had an effect: {attempt}" for attempt in revoked if attempt.has_effect()]
        return leaks + [f"is still open: {attempt}" for attempt in still_open], doubts


def check(rows, kind, node, admin, new_wait):
    """Tries all rows that suit this kind of user and this wait. The users and their revocation go to `node`.

    Some waits end by themselves after a few seconds, which a busy machine may need. So a run whose controls fail is
    repeated. A request that outlives its revocation fails the test at once.
    """
    rows = [row for row in rows if row.suits(kind) and new_wait().suits(row)]
    assert rows
    for _ in range(RUNS_MAX):
        leaks, doubts = run_once(rows, kind(node, admin), kind(node, admin), new_wait())
        if leaks:
            raise AssertionError("Requests have outlived their revocation:\n" + "\n".join(leaks))
        if not doubts:
            return
        print("A run is repeated:", *doubts, sep="\n")
    raise AssertionError("The controls have failed, so the test proves nothing:\n" + "\n".join(doubts))
