"""How each step of a plan goes over each protocol, and what its reply means."""

import json
import re
from dataclasses import dataclass, field, replace
from urllib.parse import urlencode

from harness import resp
from harness.http1 import Connection, encode_request
from harness.members import ADMIN
from harness.postgres import Session
from harness.subscribers import Socket
from harness.websocket import frame
from history.records import A_LOG, A_VALUE, TIME_ERRORS, Outcome, is_redis_database, table_of

#: The route of each action over HTTP, as openapi.json names it.
ROUTES = {
    "append": "POST /{table}/append/{key}",
    "batch": "POST /{table}/append",
    "entries": "POST /{table}/append",
    "stream-append": "POST /{table}/log/{key}",
    "produce": "POST /{table}/log/{key}",
    "create-log": "PUT /{table}/log/{key}",
    "renew": "GET /{table}/log/{key}",
    "delete-log": "DELETE /{table}/log/{key}",
    "delete-entry": "DELETE /{table}/entries/{key}",
    "withdraw": "DELETE /{table}/entries/{key}",
    "mark": "POST /{table}/mark/{key}",
    "mark-up-to": "POST /{table}/mark/{key}",
    "put": "PUT /{table}/key/{key}",
    "get": "GET /{table}/key/{key}",
    "store": "POST /{table}/store",
    "delete": "DELETE /{table}/key/{key}",
    "delete-prefix": "DELETE /{table}/keys",
    "rule": "PUT /{table}",
    "put-hook": "PUT /hooks/{name}",
    "delete-hook": "DELETE /hooks/{name}",
    "revoke": "POST /token/revoke",
    "revoke-before": "POST /token/revoke",
    "logout": "POST /logout",
    "password": "POST /password",
    "disable": "PATCH /admin/users/{user}",
    "delete-account": "DELETE /admin/users/{user}",
    "delete-api-key": "DELETE /apikeys/{id}",
}
#: The user sends these, with the token of a login.
OWN_SIGN_OUTS = ["logout", "password", "delete-api-key"]
USER_SECRET = "a secret of a user"
#: Any other error of Redis' protocol leaves the outcome open.
REDIS_REFUSALS = ("ERR", "WRONGTYPE", "NOPERM", "OOM", "LOADING", "CLUSTERDOWN", "EXECABORT", "TRYAGAIN")
NOTHING_CHANGED, LOADING = "nothing was changed", "still loading"
#: In JSON, the quotes have backslashes.
NAMES_CONSISTENCY = re.compile(r'consistency\\?":\\?"(eventual|ordered)')


@dataclass
class Credential:
    token: str
    #: For an account: the token of its login, and the id of its API key.
    login: str = None
    key_id: str = None


@dataclass
class Job:
    """A step with all that was not known before the run."""

    step: object
    #: What it writes.
    number: int
    #: The entry that it deletes: its number, and its offset or its id in Redis.
    entry: tuple = None
    #: Where its hook sends to.
    url: str = None
    is_retried: bool = False
    #: The entries that it marks.
    offsets: tuple = ()
    #: The application's clock when it was made, in Unix milliseconds.
    date_ms: int = 0
    #: A batch of `entries` has a Job for each entry, and each of those has the batch.
    entries: tuple = ()
    batch: "Job" = field(default=None, repr=False, compare=False)

    @property
    def parts(self):
        """For each subject, the Job that writes to it."""
        return [replace(entry, batch=self) for entry in self.entries] or [self] * len(self.step.subjects)

    @property
    def repeat(self):
        """The Job that sends it again. For an entry of a batch, that has all entries of its key, and no others."""
        if not self.batch:
            return self
        entries = tuple(entry for entry in self.batch.entries if entry.subject == self.subject)
        step = replace(self.batch.step, subjects=[self.subject] * len(entries))
        return replace(self.batch, step=step, entries=entries)

    @property
    def subject(self):
        return self.step.subjects[0]

    @property
    def key(self):
        return self.subject.partition("/")[2]

    @property
    def entry_value(self):
        return {"n": self.number, "pad": "x" * self.step.padding}

    @property
    def record_value(self):
        return f"{self.number}{' ' * self.step.padding}"

    @property
    def settings(self):
        """As a request has them."""
        settings = {
            name: f"{value}s" if name in ["keep_for", "ttl"] and value else "0" if name == "keep_for" else value
            for name, value in self.step.settings.items()
        }
        if "age_ms" in settings:
            settings["time"] = self.date_ms - settings.pop("age_ms")
        return settings

    @property
    def fields(self):
        """The settings, as an entry in the body of a batch has them."""
        return {name: {"true": True, "false": False}.get(value, value) for name, value in self.settings.items()}


@dataclass
class Answer:
    outcome: Outcome
    text: str
    offset: str = None
    #: What Redis' protocol has replied, or would have.
    result: object = None
    #: As in Call, Append and Write.
    is_agreed: bool = None
    is_against_rule: bool = False
    has_missed: bool = False
    error_status: int = None
    time_error: str = None


def by_status(status, error, action):
    """A deletion that finds nothing says that the key or the id is gone."""
    if status < 300 or status == 404 and action in ["delete", "withdraw", "get"]:
        return Answer(Outcome.ACKNOWLEDGED, str(status), has_missed=status == 404)
    is_refused = status < 500 or status == 507 or NOTHING_CHANGED in error or LOADING in error
    answer = Answer(Outcome.REFUSED if is_refused else Outcome.UNKNOWN, f"{status} {error[:100]}", error_status=status)
    answer.time_error = next((text for text in TIME_ERRORS if status == 409 and text in error), None)
    answer.is_against_rule = status == 409 and bool(NAMES_CONSISTENCY.search(error))
    if status == 409 and action == "append" and not answer.is_against_rule and not answer.time_error:
        answer.result = A_VALUE
    return answer


def result_of(record):
    return A_LOG if record.get("type") == "log" else str(record["value"])


class HTTPClient:
    """Like each client here, it sends all jobs at once, and yields each with an Answer for each of its subjects."""

    def __init__(self, node, timeout_s, credentials, user):
        self.link, self.credentials, self.user = Connection(node, timeout_s), credentials, user

    def describe(self, job):
        if job.batch:
            method, path, _, headers = self.request_of(job.batch)
            entry = f"batch {job.batch.number}: #{job.number} to {job.key}"
            return " ".join(filter(None, [method, path, entry, urlencode(job.settings), *headers]))
        method, path, body, headers = self.request_of(job)
        is_value = job.step.action in ["append", "batch", "stream-append", "produce", "put", "store"]
        shown = f"#{job.number}" if is_value else json.dumps(body) if body else ""
        batch = f"to {len(job.step.subjects)} keys" if job.step.action == "batch" else ""
        return " ".join(filter(None, [method, path, shown, batch, *headers]))

    def exchange(self, jobs):
        self.link.send(b"".join(map(self.encoded, jobs)))
        for job in jobs:
            yield job, self.answers(job, self.link.read())

    def encoded(self, job):
        method, path, body, headers = self.request_of(job)
        is_own = job.step.action in OWN_SIGN_OUTS
        token = self.credentials[job.subject].login if is_own else self.credentials[self.user].token
        return encode_request(method, path, body, token, headers)

    def request_of(self, job):
        action, subject = job.step.action, job.subject
        method, path = ROUTES[action].split()
        key_id = action == "delete-api-key" and self.credentials[subject].key_id
        path = path.format(table=table_of(subject), key=job.key, name=subject, user=subject, id=key_id)
        query = self.query_of(job)
        return method, path + (query and "?" + query), self.body_of(job), self.headers_of(job)

    @staticmethod
    def query_of(job):
        match job.step.action:
            case "append" | "batch" | "entries" | "withdraw":
                return urlencode(job.settings)
            case "delete-entry":
                return f"offset={job.entry[1]}"
            case "delete-prefix":
                return f"prefix={job.key}"
            case "renew":
                return "offset=now"
        return ""

    @staticmethod
    def body_of(job):
        match job.step.action:
            case "append":
                return {"value": job.entry_value}
            case "batch":
                return {"keys": [topic.partition("/")[2] for topic in job.step.subjects], "value": job.entry_value}
            case "entries":
                return {"entries": [{"key": one.key, "value": one.entry_value, **one.fields} for one in job.entries]}
            case "stream-append" | "produce":
                return job.entry_value
            case "mark":
                return {"offsets": job.offsets, **job.settings}
            case "mark-up-to":
                return {"up_to": max(job.offsets), **job.settings}
            case "create-log":
                return b""
            case "put":
                return {"value": job.record_value}
            case "store":
                return {job.key: job.record_value}
            case "rule":
                return job.settings
            case "put-hook":
                return {"topics": [job.step.settings["table"] + "/*"], "url": job.url}
            case "revoke":
                return {"sub": job.subject}
            case "revoke-before":
                return {"sub": job.subject, "before": job.date_ms // 1000}
            case "logout":
                return {"all": True}
            case "password":
                return {"secret": USER_SECRET, "new_secret": "another secret"}
            case "disable":
                return {"is_active": False}
        return None

    @staticmethod
    def headers_of(job):
        headers = ["X-Consistency: strong"] if job.step.is_strong else []
        if job.step.action == "produce":
            return [*headers, f"Producer-Id: {job.number}", "Producer-Epoch: 0", "Producer-Seq: 0"]
        if job.step.action == "create-log":
            return [*headers, f"Stream-TTL: {job.step.settings['ttl']}"]
        return [*headers, f"Idempotency-Key: {job.number}"] if job.is_retried else headers

    @staticmethod
    def answers(job, reply):
        action = job.step.action
        if action == "delete-account" and job.step.is_repeat and reply.status == 404:
            # An earlier try has deleted the account, and this one must have completed its work.
            return [Answer(Outcome.ACKNOWLEDGED, "404")]
        answer = by_status(reply.status, reply.body.decode(errors="replace"), action)
        if answer.outcome is not Outcome.ACKNOWLEDGED:
            return [answer] * len(job.step.subjects)
        if action == "batch":
            body = reply.json
            return [HTTPClient.batch_answer(body, topic.partition("/")[2]) for topic in job.step.subjects]
        if action == "entries":
            return HTTPClient.entry_answers(reply.json, len(job.entries))
        if action == "append":
            answer.offset = reply.json["offset"]
        elif action == "stream-append" or action == "produce" and reply.status == 200:
            answer.offset = reply.headers["stream-next-offset"]
        elif action == "get" and reply.status == 200:
            answer.result = result_of(reply.json)
        elif action == "put":
            answer.result = "OK"
        if action in ["put", "delete"] and (token := int(reply.headers.get("x-needletail-token", 0))):
            # The token is a stamp. It ends with the number of the member, or with 0 if it is the strong log's.
            answer.is_agreed = token & 0xFF == 0
            answer.text += " (agreed)" if answer.is_agreed else " (plain)"
        return [answer]

    @staticmethod
    def batch_answer(body, key):
        assert (key in body["offsets"]) != (key in body["errors"]), f"a batch must name {key} in offsets or in errors"
        if error := body["errors"].get(key):
            return by_status(error["status"], error["error"], "batch")
        return Answer(Outcome.ACKNOWLEDGED, "200", body["offsets"][key])

    @staticmethod
    def entry_answers(body, count):
        assert len(body["offsets"]) == count, f"a batch of {count} entries gets {body}"
        answers = []
        for position, offset in enumerate(body["offsets"]):
            error = body["errors"].get(str(position))
            assert bool(offset) != bool(error), f"entry {position} must have either an offset or an error in {body}"
            if error:
                answers.append(by_status(error["status"], error["error"], "entries"))
            else:
                answers.append(Answer(Outcome.ACKNOWLEDGED, "200", offset))
        return answers


class SocketClient:
    def __init__(self, node, timeout_s, credentials, user):
        try:
            self.link = Socket(node, credentials[user].token, timeout=timeout_s)
        except AssertionError:
            raise ConnectionRefusedError("no WebSocket") from None

    @staticmethod
    def describe(job):
        return f"WebSocket {job.step.action} {job.subject} #{job.number} {urlencode(job.settings)}".strip()

    def exchange(self, jobs):
        self.link.send(b"".join(frame(json.dumps(self.message(*one)).encode()) for one in enumerate(jobs)))
        for _ in jobs:
            reply = self.link.receive()
            if isinstance(reply, int) or reply.get("id") is None:
                raise ConnectionError(f"the node ends the WebSocket with {reply}")
            job = jobs[reply["id"]]
            answer = by_status(reply["status"], reply.get("error", ""), job.step.action)
            answer.offset = reply.get("offset")
            if job.step.action == "get" and reply["status"] == 200:
                answer.result = result_of(reply["record"])
            yield job, [answer]

    @staticmethod
    def message(index, job):
        value = {"append": {"value": job.entry_value}, "put": {"value": job.record_value}}
        place = {"table": table_of(job.subject), "key": job.key}
        return {"id": index, "op": job.step.action, **place, **value.get(job.step.action, {}), **job.settings}


class ErrorsAsValues(resp.Redis):
    def simple(self, kind, text):
        return resp.Refusal(text.decode()) if kind == b"-" else super().simple(kind, text)


class RedisClient:
    """It is always the admin, because Redis' protocol takes no tokens."""

    def __init__(self, node, timeout_s, *_):
        self.link, self.table = ErrorsAsValues(node, timeout_s), "default"
        self.prepare("AUTH", ADMIN)

    def prepare(self, *command):
        if (reply := self.link(*command)) != "OK":
            raise ConnectionRefusedError(f"{command[0]}: {reply}")

    def describe(self, job):
        words = " ".join(str(word).strip()[:30] for word in self.command(job)[:5])
        return f"{words} in {table_of(job.subject)}" if job.key else words

    def select(self, job):
        if job.key and (table := table_of(job.subject)) != self.table:
            self.prepare("SELECT", (table[2:] if table != "default" else 0) if is_redis_database(table) else table)
            self.table = table

    def exchange(self, jobs):
        self.select(jobs[0])
        self.link.send_only(*map(self.command, jobs))
        for job in jobs:
            yield job, [self.answer(job, self.link.reply())]

    @staticmethod
    def command(job):
        settings = job.step.settings
        match job.step.action:
            case "append":
                return "XADD", job.key, "*", "n", job.number, "pad", "x" * job.step.padding
            case "put":
                return "SET", job.key, job.record_value
            case "get":
                return "GET", job.key
            case "delete":
                return "DEL", job.key
            case "delete-entry":
                return "XDEL", job.key, job.entry[1]
            case "trim":
                return "XTRIM", job.key, "MAXLEN", settings["keep"]
            case "option":
                return "CONFIG", "SET", *next(iter(settings.items()))
            case "register":
                return settings["verb"], job.key, *([] if settings["verb"] in ["GET", "DEL"] else [job.number])

    @staticmethod
    def answer(job, reply):
        action, text = job.step.action, str(reply)[:100].strip()
        if not isinstance(reply, resp.Refusal):
            outcome = Outcome.REFUSED if action == "delete-entry" and reply == 0 else Outcome.ACKNOWLEDGED
            return Answer(outcome, text, result=reply, has_missed=action == "delete" and reply == 0)
        if text.startswith("WRONGTYPE") and action == "get":
            return Answer(Outcome.ACKNOWLEDGED, text, result=A_LOG)
        is_refused = text.startswith(REDIS_REFUSALS) or NOTHING_CHANGED in str(reply)
        answer = Answer(Outcome.REFUSED if is_refused else Outcome.UNKNOWN, text)
        answer.is_against_rule = bool(NAMES_CONSISTENCY.search(str(reply)))
        answer.result = A_VALUE if text.startswith("WRONGTYPE") and action == "append" else None
        return answer


class TransactionClient(RedisClient):
    def describe(self, job):
        return f"MULTI {super().describe(job)}"

    def exchange(self, jobs):
        self.select(jobs[0])
        self.prepare("MULTI")
        *_, replies = self.link.pipeline(*map(self.command, jobs), ["EXEC"])
        for index, job in enumerate(jobs):
            yield job, [self.answer(job, replies[index] if isinstance(replies, list) else replies)]


class OutboxClient:
    """Its node is the database's URL."""

    def __init__(self, url, *_):
        self.link = Session(url)

    @staticmethod
    def describe(job):
        return f"needletail.append {job.subject} #{job.number}"

    def exchange(self, jobs):
        for job in jobs:
            self.link(f"SELECT needletail.append('{job.subject}', '{json.dumps(job.entry_value)}')")
            yield job, [Answer(Outcome.ACKNOWLEDGED, "committed")]


CLIENTS = {
    "http": HTTPClient,
    "websocket": SocketClient,
    "redis": RedisClient,
    "multi": TransactionClient,
    "outbox": OutboxClient,
}
