"""Sends the requests of a plan, and records them with their replies."""

import itertools
import threading
import time
from collections import Counter, defaultdict, deque
from contextlib import closing, suppress
from dataclasses import replace

from harness.members import eventually
from harness.postgres import Session
from harness.subscribers import make_token
from history.linearizable import NEVER, Operation
from history.plan import SIGN_OUTS, STEADY, STRONG, Send, Step, is_removable
from history.protocols import CLIENTS, LOADING, USER_SECRET, Answer, Credential, Job
from history.records import (
    A_LOG,
    A_VALUE,
    ADMIN_USER,
    ANONYMOUS,
    Append,
    Call,
    Change,
    EntryDeletion,
    Expiry,
    Mark,
    Outcome,
    Read,
    Trim,
    Withdrawal,
    Write,
    is_inbox,
    table_of,
)
from history.threads import unix_ms

#: A client soon tries again. A volley waits until its node gives the request up, because its outcome matters more.
CLIENT_TIMEOUT_S, VOLLEY_TIMEOUT_S = 3, 15
#: A node that starts is behind for little longer than this.
LOADING_PAUSE_S = 0.02
#: It outlasts any wrong clock.
TOKEN_S = 86400
#: The search for an order stays short, and no later write hides a loss, because the strong keys are soon left alone.
REGISTER_OPERATIONS_MAX, REGISTER_UNKNOWNS_MAX = 100, 6
PASSING_REFUSALS = ("429", "503", "507", "LOADING", "CLUSTERDOWN", "TRYAGAIN", "OOM")
GUARDS = ["rule", "option", "put-hook", "delete-hook", *(action for some in SIGN_OUTS.values() for action in some)]
#: The pause before each repeat of a guard. Together they outlast an election.
REPEAT_PAUSES_S = [0, 0.5, 1, 2, 3, 3]
#: A try can take many seconds, and its round waits for it. So no repeat begins later than this after the first try.
REPEATS_S = 15
APPENDS = ["append", "batch", "entries", "stream-append", "produce"]


class Workload:
    """What all clients share."""

    def __init__(self, nodes, run, hooks_url, outbox_url):
        self.nodes, self.run, self.history = nodes, run, run.history
        self.hooks_url, self.outbox_url = hooks_url, outbox_url
        self.credentials = {ADMIN_USER: Credential(make_token("admin", TOKEN_S, needletail="admin"))}
        self.credentials[ANONYMOUS] = Credential(None)
        self.numbers = itertools.count(1)
        #: When each node has last acknowledged an append, and how many all have.
        self.acknowledged_at, self.append_count = {node.name: 0 for node in nodes}, 0
        #: By subject and names of settings, the Send that has last begun to change that guard.
        self.newest_guards = {}
        #: By topic and protocol, the numbers and places of the newest entries.
        self._recent = defaultdict(lambda: deque(maxlen=5))
        #: By inbox, the offset of each acknowledged append, with the job that repeats it.
        self._appended = defaultdict(list)
        self._register_counts, self._generation = Counter(), 0
        self._useful = set()
        self._lock = threading.Lock()

    @property
    def admin_token(self):
        return self.credentials[ADMIN_USER].token

    def add_user(self, user, credential, tables, issuer=0):
        self.history.roles[user] = "granted" if credential.endswith("token") else "account"
        self.credentials[user] = self.issue(user, credential, tables, self.nodes[issuer])

    def issue(self, user, credential, tables, node):
        if credential.endswith("token"):
            topics = [f"{table}/*" for table in tables]
            date = {"iat": int(time.time())} if credential == "dated-token" else {}
            return Credential(make_token(user, TOKEN_S, read=topics, write=topics, **date))
        login = self.insist(node, "POST", f"/auth/{user}", {"secret": USER_SECRET})["token"]
        if credential == "login":
            return Credential(login, login)
        key = self.insist(node, "POST", "/apikeys", {"name": "reader"}, login)
        return Credential(key["key"], login, key["id"])

    @staticmethod
    def insist(node, *request):
        """A request that is no part of the history."""

        def reply():
            answer = node.request(*request)
            return answer.status < 300 and answer

        return eventually(reply, f"{request[:2]} is refused").json

    def probe(self, index):
        """An append that no rule can refuse."""
        return Send([], [index], [Step("append", [f"{STEADY}/{self.nodes[index].name}"])])

    def job_for(self, step, send):
        """None if there is nothing to do."""
        job = Job(step, next(self.numbers), is_retried=send.is_retried, date_ms=unix_ms())
        if step.ages:
            return self._job_for_earlier(job)
        if step.action == "put-hook":
            job.url = f"{self.hooks_url}/{job.subject}/{job.number}"
            self.history.hooks[job.subject] = step.settings["table"]
        elif step.action == "entries":
            steps = [Step("entries", [topic], fields) for topic, fields in zip(step.subjects, step.fields)]
            job.entries = tuple(Job(one, next(self.numbers), date_ms=job.date_ms) for one in steps)
        elif step.action == "delete-entry":
            with self._lock:
                recent = self._recent[job.subject, send.protocol]
                job.entry = recent.popleft() if recent else None
            return job.entry and job
        elif step.action == "register":
            action = {"GET": "get", "SET": "put"}[step.settings["verb"]] if send.protocol == "http" else "register"
            job.step = replace(step, action=action, subjects=[f"{job.subject}-{self._generation}"])
        return job

    def _job_for_earlier(self, job):
        """A mark of earlier entries, or an earlier append with its Idempotency-Key."""
        is_repeat = job.step.action == "append"
        with self._lock:
            known = [(old, offset) for old, offset in self._appended[job.subject] if old.is_retried or not is_repeat]
        if not known:
            return None
        jobs, offsets = zip(*(known[-1 - age % len(known)] for age in job.step.ages))
        return jobs[0] if is_repeat else replace(job, offsets=offsets)

    def record(self, job, subject, call, answer, protocol):
        with self._lock:
            # The first try of a guard may have ended the login or the account that its repeat needs.
            if call.is_acknowledged or not job.step.is_repeat:
                self._note_use((job.step.action, protocol), call)
            if table_of(subject) == STRONG and "verb" in job.step.settings:
                self._record_register(job, call, answer)
                return
            self.history.effects += effects_of(job, subject, call, answer, is_deferred=protocol == "outbox")
            if job.step.action in APPENDS and call.is_acknowledged and protocol != "outbox":
                self.acknowledged_at[call.node] = call.ended
                self.append_count += 1
                if is_inbox(subject):
                    self._appended[subject].append((job.repeat, answer.offset))
                if answer.offset:
                    self._recent[subject, "http"].append((job.number, answer.offset))
                elif answer.result and not is_removable(subject):
                    # A stream that is deleted and made again can repeat its ids, so XDEL could hit another entry there.
                    self._recent[subject, "redis"].append((job.number, answer.result))

    def _note_use(self, what, call):
        if call.is_acknowledged:
            self._useful.add(what)
            self.history.useless.pop(what, None)
        elif is_final_refusal(call) and what not in self._useful:
            self.history.useless[what] = call.reply

    def _record_register(self, job, call, answer):
        verb = job.step.settings["verb"]
        if call.is_refused or verb == "GET" and not call.is_acknowledged:
            return
        argument = None if verb in ["GET", "DEL"] else str(job.number)
        operation = Operation(call.began, call.done_at, verb, argument, answer.result)
        self.history.registers.setdefault(job.subject, []).append(operation)
        self._register_counts[operation.ended == NEVER] += 1
        if (
            self._register_counts[False] >= REGISTER_OPERATIONS_MAX
            or self._register_counts[True] >= REGISTER_UNKNOWNS_MAX
        ):
            self._register_counts.clear()
            self._generation += 1

    def read_registers(self):
        """A strong read of each key on each node ends its history."""
        for index, node in enumerate(self.nodes):
            with closing(Client(self, VOLLEY_TIMEOUT_S)) as client:
                for topic in list(self.history.registers):
                    send = Send([], [index], [Step("get", [topic], {"verb": "GET"})])
                    self.run.wait(
                        lambda: client.perform(send) is Outcome.ACKNOWLEDGED, f"{node.name} can't read {topic}"
                    )

    def await_outbox(self):
        """A call that has moved to the table of failures counts as refused."""
        with closing(Session(self.outbox_url)) as sql:
            self.run.wait(lambda: sql.one("SELECT count(*) FROM needletail.outbox") == "0", "the outbox stays full")
            reasons = {int(n): why for n, why in sql("SELECT value::jsonb ->> 'n', reason FROM needletail.failed")}
        for index, effect in enumerate(self.history.effects):
            if isinstance(effect, Append) and effect.number in reasons:
                call = replace(effect.call, outcome=Outcome.REFUSED, reply=reasons[effect.number])
                self.history.effects[index] = replace(effect, call=call)


def is_final_refusal(call):
    return call.is_refused and not call.reply.startswith(PASSING_REFUSALS)


def is_guard(send):
    return len(send.steps) == 1 and send.steps[0].action in GUARDS


def append_of(job, subject, call, answer, is_deferred):
    defaults = job.batch.fields if job.batch else {}
    fields = defaults | job.fields
    return Append(
        call,
        subject,
        job.number,
        answer.offset,
        is_deferred,
        answer.is_against_rule,
        id=fields.get("id"),
        is_quiet=fields.get("quiet", False),
        allows_hooks=fields.get("hooks", True),
        state=fields.get("state"),
        time_ms=fields.get("time"),
        batch=job.batch and job.batch.number,
        error_status=answer.error_status,
        time_error=answer.time_error,
    )


def effects_of(job, subject, call, answer, is_deferred):
    action, settings = job.step.action, job.step.settings
    if action in APPENDS:
        effects = [append_of(job, subject, call, answer, is_deferred)]
        effects += [Read(call, subject, A_VALUE)] if answer.result == A_VALUE else []
        effects += [Change(call, subject, name, settings[name]) for name in ["keep", "keep_for"] if name in settings]
        effects += [Expiry(call, subject, settings["ttl"])] if "ttl" in settings else []
        return effects
    if any(action in actions for actions in SIGN_OUTS.values()):
        return [Change(call, subject, "signed_in", False)]
    match action:
        case "put" | "store":
            return [Write(call, subject, job.number)]
        case "delete" | "delete-log" | "delete-prefix":
            return [Write(call, subject, may_skip=action == "delete-prefix", has_missed=answer.has_missed)]
        case "get":
            found = answer.result if answer.result in [None, A_LOG] else int(answer.result)
            return [Read(call, subject, found)] if call.is_acknowledged else []
        case "delete-entry":
            return [EntryDeletion(call, subject, job.entry[0])]
        case "withdraw":
            return [Withdrawal(call, subject, settings["id"], answer.has_missed)]
        case "mark":
            return [Mark(call, subject, settings["state"], job.offsets)]
        case "mark-up-to":
            return [Mark(call, subject, settings["state"], up_to=max(job.offsets))]
        case "trim":
            return [Trim(call, subject, settings["keep"])]
        case "create-log":
            return [Expiry(call, subject, settings["ttl"], is_sliding=True)]
        case "rule" | "option":
            return [Change(call, subject, name, value) for name, value in settings.items()]
        case "put-hook" | "delete-hook":
            return [Change(call, subject, "url", job.url)]
        case "renew":
            return []
    raise ValueError(f"the action {action} has no record")


class Client:
    """One thread's connections."""

    def __init__(self, workload, timeout_s=CLIENT_TIMEOUT_S):
        self.workload, self.timeout_s, self.links = workload, timeout_s, {}
        #: The last reply says that the node has not loaded its files yet.
        self.has_met_loading = False
        self.last_call = None
        self.positions = itertools.count(1)

    def perform(self, send, when_connected=lambda: None):
        """Returns the least certain outcome, or None if nothing was sent."""
        jobs = list(filter(None, (self.workload.job_for(step, send) for step in send.steps)))
        outcome = None
        for index in send.order if jobs else []:
            place = index, send.protocol, send.user
            if not self.connect(place):
                continue
            when_connected()
            outcome = self.exchange(place, jobs)
            if not send.is_retried or outcome is not Outcome.UNKNOWN:
                break
        return outcome

    def perform_guard(self, send, when_connected=lambda: None):
        """Repeats it on one node after another until it gets 200, as an operator does. Returns the calls."""
        run, (step,), newest = self.workload.run, send.steps, self.workload.newest_guards
        guard, end, calls = (*step.subjects, *step.settings), run.now() + REPEATS_S, []
        newest[guard] = send
        if self.perform(send, when_connected):
            calls.append(self.last_call)
        repeat = replace(send, steps=[replace(step, is_repeat=True)])
        for pause_s in REPEAT_PAUSES_S:
            if any(call.is_acknowledged or is_final_refusal(call) for call in calls):
                break
            run.pause(pause_s)
            # Nobody repeats a change after deciding on another one.
            if newest[guard] is not send or run.now() > end:
                break
            repeat.order = repeat.order[1:] + repeat.order[:1]
            if self.perform(repeat):
                calls.append(self.last_call)
        return calls

    def perform_when_loaded(self, send):
        """A node that has just started gets it as early as it can take it."""
        run = self.workload.run
        end = run.now() + self.timeout_s
        while (not self.perform(send) or self.has_met_loading) and run.now() < end:
            run.pause(LOADING_PAUSE_S)

    def connect(self, place):
        index, protocol, user = place
        if place not in self.links:
            workload = self.workload
            node = workload.outbox_url if protocol == "outbox" else workload.nodes[index]
            with suppress(OSError):
                client = CLIENTS[protocol](node, self.timeout_s, workload.credentials, user)
                self.links[place] = client, next(workload.numbers)
        return place in self.links

    def exchange(self, place, jobs):
        (index, protocol, user), (client, connection) = place, self.links[place]
        node = "postgres" if protocol == "outbox" else self.workload.nodes[index].name
        began, outcomes = self.workload.run.now(), set()
        # A repeat has old numbers, but it comes after all that this connection has sent.
        positions = {one.number: next(self.positions) for job in jobs for one in job.entries or [job]}
        for job, answers in self.all_answers(place, jobs):
            ended = self.workload.run.now()
            requests = {one.number: client.describe(one) for one in (job.parts if job.entries else [job])}
            for part, subject, answer in zip(job.parts, job.step.subjects, answers):
                position, request = positions[part.number], requests[part.number]
                reply = " ".join(filter(None, [answer.text, answer.offset]))
                call = Call(began, ended, answer.outcome, node, user, connection, position, request, reply)
                self.workload.record(part, subject, replace(call, is_agreed=answer.is_agreed), answer, protocol)
                outcomes.add(answer.outcome)
                self.last_call = call
                self.has_met_loading = LOADING in reply or reply.startswith("LOADING")
        return next(one for one in [Outcome.UNKNOWN, Outcome.REFUSED, Outcome.ACKNOWLEDGED] if one in outcomes)

    def all_answers(self, place, jobs):
        """A broken connection leaves the outcome of the remaining jobs open."""
        client, unanswered = self.links[place][0], {job.number: job for job in jobs}
        try:
            for job, answers in client.exchange(jobs):
                yield unanswered.pop(job.number), answers
        except OSError as error:
            del self.links[place]
            client.link.close()
            for job in unanswered.values():
                yield job, [Answer(Outcome.UNKNOWN, f"no reply ({error})")] * len(job.step.subjects)

    def close(self):
        for client, _ in self.links.values():
            client.link.close()
