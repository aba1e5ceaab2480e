"""Ends credentials that are only seconds old, and aims a short fault at each of those requests."""

import signal
import threading
from contextlib import closing, suppress

from history.plan import COMMON
from history.records import Call, Change, Outcome
from history.schedule import CRASH, DEAF
from history.workload import VOLLEY_TIMEOUT_S, Client

#: The readers get this long to open their streams.
OPENING_S = 0.4
#: A revocation waits up to a second for its reply. If the deaf node leads NATS, the reply comes only after the fault.
DEAF_S_MAX = 1.3
#: In this time, a request gets as far as it can on a deaf node.
PROGRESS_S = 0.15
#: A write needs only a few turns. After the last one, the node dies anyway.
TURN_S, TURNS_MAX = 0.04, 12


class SignOuts:
    def __init__(self, cluster, workload):
        self.cluster, self.workload, self.nodes = cluster, workload, workload.nodes
        self.run, self.history = workload.run, workload.history

    def prepare(self, one):
        """Makes the credentials of a round."""
        if one.sign_outs:
            self.cluster.await_whole()
        for sign_out in one.sign_outs:
            self.workload.add_user(sign_out.user, sign_out.credential, [COMMON], sign_out.issuer)
            self.history.issued_at[sign_out.user] = self.run.now()

    def play(self, one):
        if one.sign_outs:
            # A node that takes an append has heard of the new accounts.
            self.cluster.await_service()
            self.run.pause(OPENING_S)
        for sign_out in one.sign_outs:
            {DEAF: self.play_with_deaf_node, CRASH: self.play_with_crash}.get(sign_out.fault, self.perform)(sign_out)

    def play_with_deaf_node(self, sign_out):
        victim, answered = self.nodes[sign_out.send.order[-1]], threading.Event()
        others = [node for node in self.nodes if node is not victim]
        with self.run.recorded(DEAF, victim.name), self.cluster.network.deaf(victim, others):
            thread = self.run.spawn(self.perform, sign_out, answered.set)
            answered.wait(DEAF_S_MAX)
            self.run.pause(PROGRESS_S)
        self.run.join([thread])

    def play_with_crash(self, sign_out):
        """The node dies as soon as another one shows the ban, and before it can take a further step."""
        victim, witness = [self.nodes[index] for index in sign_out.send.order[:2]]
        with self.run.recorded(CRASH, victim.name):
            victim.freeze()
            thread = self.run.spawn(self.perform, sign_out)
            for _ in range(TURNS_MAX):
                self.give_turn(victim)
                if self.shows_ban(witness, sign_out.user):
                    break
            with self.cluster.machines[victim].down():
                pass
        self.run.join([thread])
        self.cluster.await_whole()

    def give_turn(self, node):
        """First the frozen node runs, and then its NATS. So the node can't get an answer to what it sends in a turn."""
        node.signal_engine(signal.SIGSTOP)
        node.process.send_signal(signal.SIGCONT)
        self.run.pause(TURN_S)
        node.freeze()
        node.signal_engine(signal.SIGCONT)
        self.run.pause(TURN_S)

    def shows_ban(self, node, user):
        with suppress(OSError):
            reply = node.request("GET", "/admin/users", None, self.workload.admin_token)
            users = reply.json["users"] if reply.status == 200 else []
            return any(one["name"] == user and not one["is_active"] for one in users)
        return False

    def perform(self, sign_out, when_answered=lambda: None):
        threads = [self.run.spawn(self.send, send) for send in sign_out.before]
        with closing(Client(self.workload, VOLLEY_TIMEOUT_S)) as client:
            calls = client.perform_guard(sign_out.send)
        if calls and calls[-1].is_acknowledged:
            threads += [self.run.spawn(self.send, send) for send in sign_out.after]
            when_answered()
            if self.must_spare_new_credential(sign_out, calls):
                self.sign_in_again(sign_out, calls[-1])
        self.run.join(threads)

    def send(self, send):
        with closing(Client(self.workload, VOLLEY_TIMEOUT_S)) as client:
            client.perform(send)

    def must_spare_new_credential(self, sign_out, calls):
        # A try without a certain outcome may take effect later, and then ends the new credential too.
        if any(call.outcome is Outcome.UNKNOWN for call in calls):
            return False
        action = sign_out.send.steps[0].action
        # A revocation also ends the application's tokens up to its node's clock.
        return action == "logout" or action == "revoke-before" and self.history.skews.get(calls[-1].node, 0) <= 0

    def sign_in_again(self, sign_out, call):
        """The new credential has its own name in the history. At the end, each node must accept it."""
        name, began = f"{sign_out.user}-again", self.run.now()
        # Another node may not have heard of the sign-out yet, and would issue a login that it ends.
        node = next(node for node in self.nodes if node.name == call.node)
        self.workload.credentials[name] = self.workload.issue(sign_out.user, sign_out.credential, [COMMON], node)
        self.history.issued_at[name] = ended = self.run.now()
        request = f"a new {sign_out.credential} for {sign_out.user}, after {call.request}"
        issue = Call(began, ended, node=node.name, request=request, reply="issued")
        self.history.effects.append(Change(issue, name, "signed_in", True))
