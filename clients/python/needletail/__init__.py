"""Needletail's client for Python: records, logs, files and live updates.

    from needletail import Client

    client = Client("http://127.0.0.1:6660", token)
    client.put("flights", "LH454", {"gate": "B44"})
    for change in client.watch("flights"):
        print(change["key"], change.get("value"))

It needs httpx. It is one file, so that every node can serve it as /assets/needletail.py.
`Client` and `AsyncClient` only do the I/O. They share what is above them: requests, retries and the state of a stream.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import hmac
import inspect
import json
import os
import random
import re
import secrets
import ssl
import time
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Generator, Iterable, Iterator, Mapping
from contextlib import aclosing, asynccontextmanager, closing, contextmanager
from dataclasses import dataclass, field
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import Any, BinaryIO, Generic, Literal, TypedDict, TypeVar, cast
from urllib.parse import quote, urlencode

import httpx

__all__ = [
    "AsyncClient",
    "BatchError",
    "BatchResult",
    "Change",
    "Client",
    "EntriesResult",
    "Entry",
    "File",
    "NewEntry",
    "Page",
    "PageEntry",
    "Record",
    "Refused",
    "Rule",
    "State",
    "sign_token",
]

Rule = Literal["public", "authenticated", "owner", "granted", "admin"]
State = Literal["unread", "read", "archived"]
_T = TypeVar("_T")
_Client = TypeVar("_Client", bound="Client")
_AsyncClient = TypeVar("_AsyncClient", bound="AsyncClient")

_LOCAL_NODE = "http://127.0.0.1:6660"
_EPOCH = datetime(1970, 1, 1, tzinfo=timezone.utc)
_PIECE_BYTES = 1 << 16
# A stream is back this soon after its node, however long the node was down, unless it is part of a crowd.
_BACKOFF_SECONDS_MAX = 5
# With a longer `retry:`, a node gives the client its place in a returning crowd.
_USUAL_ADVICE_MS_MAX = 2500
# Idle connections go before the node ends them after 75 s. Their number has no limit, because each thread takes one.
_LIMITS = httpx.Limits(max_connections=None, max_keepalive_connections=None, keepalive_expiry=30)
# Each retry and each stream gets a new connection, so that a load balancer can choose another node.
_NO_REUSE = httpx.Limits(max_connections=None, max_keepalive_connections=0)
# httpx searches all connections for each request, so many requests at once cost far more than the same ones in a row.
_CONCURRENT_REQUESTS_MAX = 8
# A slower request stops counting. Otherwise eight uploads, long polls or requests to a frozen node would block all others.
_SLOT_SECONDS_MAX = 0.25
# Slow requests open more connections. If those stayed, they would slow down each later request.
_ASYNC_LIMITS = httpx.Limits(
    max_connections=None,
    max_keepalive_connections=2 * _CONCURRENT_REQUESTS_MAX,
    keepalive_expiry=_LIMITS.keepalive_expiry,
)
_RETRY_SECONDS = 10
_APPEND_RETRY_SECONDS = 60
# A node remembers an idempotency key for five minutes. A later retry could append again.
_APPEND_RETRY_SECONDS_MAX = 240
# An append soon leaves a frozen node. Its later attempts wait longer, in case all nodes are slow.
_ATTEMPT_SECONDS_MIN = 5
_ATTEMPT_SECONDS_MAX = 15
# A node takes ten times as many, but a busy cluster would not store those within one attempt.
_BATCH_ENTRIES_MAX = 1000
# A cluster stores the entries of one log one after the other, and each attempt begins with the first again.
_RUN_ENTRIES_MAX = 100
# A node refuses a batch whose keys times the value's size is more.
_BATCH_VALUES_BYTES_MAX = 16 << 20
# This fits a node's default --max-value, and a slow link sends it within one attempt.
_BATCH_BODY_BYTES_MAX = 1 << 20


class _Record(TypedDict):
    value: Any
    version: int
    #: Milliseconds since 1970.
    timestamp: int
    owner: str | None


class Record(_Record, total=False):
    expires_at: int
    type: str
    encoding: Literal["base64"]


class _Change(TypedDict):
    event: Literal["Updated", "Deleted", "Expired", "Evicted", "Published", "Appended", "Closed"]
    table: str
    key: str


class Change(_Change, total=False):
    #: The record, so what you stored is `change["value"]["value"]`. For `Appended` it is the entry.
    value: Any
    #: What was changed in a hash, a set or a sorted set.
    changes: dict[str, Any]
    version: int
    offset: str
    #: For `Appended`, as in `Entry`.
    id: str
    replaces: str
    #: For an inbox's `Appended`, if the path has `states=true`.
    state: State
    time: datetime
    #: The record was there before the watch began.
    initial: bool


class _Entry(_Change):
    value: Any
    #: The position after this entry. Pass it as `start` to go on there.
    offset: str


class Entry(_Entry, total=False):
    id: str
    #: The offset of the older entry with this id, which is gone now.
    replaces: str


class _PageEntry(TypedDict):
    value: Any
    offset: str


class PageEntry(_PageEntry, total=False):
    encoding: Literal["base64"]
    id: str
    #: Only in an inbox.
    state: State
    #: Only in an inbox: when the entry was appended, or the `time` that it was given. It is in UTC.
    time: datetime


class _Page(TypedDict):
    #: Newest first.
    entries: list[PageEntry]
    #: Whether the log has older entries. A page of large entries is short, so its length does not tell.
    more: bool
    #: The log's version, for the `if_version` of an append. It is 0 if there is no log.
    version: int


class Page(_Page, total=False):
    """Only an inbox has these fields: a JSON log that keeps at most 1,000 entries."""

    #: The unread entries of the whole log.
    unread: int
    revision: int


class BatchError(TypedDict):
    #: The status of a single append. After 503, the log may have the entry.
    status: int
    error: str


class BatchResult(TypedDict):
    """Each key is in one of the two."""

    offsets: dict[str, str]
    errors: dict[str, BatchError]


class _NewEntry(TypedDict):
    key: str | int
    value: Any


class NewEntry(_NewEntry, total=False):
    """An entry for `append_entries`. These fields mean the same as the arguments of `append`."""

    id: str | None
    quiet: bool
    hooks: bool
    state: State | None
    time: datetime | None


class EntriesResult(TypedDict):
    """Both go by an entry's position in the caller's list."""

    #: None for an entry that is in `errors`.
    offsets: list[str | None]
    errors: dict[int, BatchError]


class File(TypedDict):
    name: str
    size: int
    type: str
    time: int
    sha256: str
    id: str


class Refused(Exception):
    """An error reply. Its text is the node's sentence."""

    def __init__(
        self, message: str, status: int = 0, record: Record | None = None, retry_after: int | None = None
    ) -> None:
        super().__init__(message)
        self.status = status
        #: The present record, if a condition did not hold.
        self.record = record
        #: The seconds of `Retry-After`.
        self.retry_after = retry_after


def sign_token(
    secret: str,
    sub: str | int,
    *,
    read: list[str] | None = None,
    write: list[str] | None = None,
    mark: list[str] | None = None,
    sid: str | None = None,
    role: Literal["backend", "admin"] | None = None,
    seconds: int = 3600,
) -> str:
    """A token for the user `sub`, signed with the node's JWT_SECRET.

    `read`, `write` and `mark` list topics. `mark` lets the user mark the entries of an inbox, but not change them.
    With it, an absent `read` or `write` allows nothing.
    `sid` names one sign-in, so that `revoke` can end it and leave the user's others.
    """
    if str(sub).endswith("*"):
        raise ValueError(f"the topics of the user {sub!r} would open those of others: name users by their ids")
    now = int(time.time())
    claims = {
        "sub": str(sub),
        "iat": now,
        "exp": now + seconds,
        "read": read,
        "write": write,
        "mark": mark,
        "sid": sid,
        "needletail": role,
    }
    text = b".".join(_base64(_json(part)) for part in [{"alg": "HS256", "typ": "JWT"}, _given(claims)])
    return (text + b"." + _base64(hmac.digest(secret.encode(), text, "sha256"))).decode()


def _base64(data: bytes) -> bytes:
    return base64.urlsafe_b64encode(data).rstrip(b"=")


def _json(value: object) -> bytes:
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False, allow_nan=False).encode()


def _given(fields: Mapping[str, object]) -> dict[str, object]:
    return {name: value for name, value in fields.items() if value is not None}


def _milliseconds(moment: datetime | None) -> int | None:
    if moment is None:
        return None
    if not isinstance(moment, datetime) or moment.utcoffset() is None:
        raise ValueError(f"time must be a datetime with a time zone, such as timezone.utc, and not {moment!r}")
    return (moment - _EPOCH) // timedelta(milliseconds=1)


def _convert_time(entry: dict[str, Any]) -> None:
    """Replaces the node's milliseconds with a datetime."""
    if "time" in entry:
        entry["time"] = _EPOCH + timedelta(milliseconds=entry["time"])


# --- Requests ---


def _path(*segments: str, **query: object) -> str:
    # httpx would resolve "." and "..", and so reach another route.
    path = "".join(
        "/" + (part.replace(".", "%2E") if part in (".", "..") else quote(str(part), safe="")) for part in segments
    )
    return path + ("?" + urlencode(given, quote_via=quote) if (given := _given(query)) else "")


@dataclass
class _Call:
    method: str
    path: str
    #: Bytes and files are sent as they are, None as nothing, and all else as JSON.
    body: object = None
    headers: Mapping[str, str] = field(default_factory=dict)
    #: Whether it does no harm if the node executes it twice.
    is_repeatable: bool = False
    #: Whether 404 is an ordinary reply.
    may_be_absent: bool = False
    #: An append has shorter attempts, and more time for them.
    is_append: bool = False

    def build(
        self,
        http: httpx.Client | httpx.AsyncClient,
        token: str | None,
        read: Callable[[Path], Iterator[bytes] | AsyncIterator[bytes]],
        timeout: float | None = None,
    ) -> httpx.Request:
        headers = httpx.Headers()
        content: bytes | Iterator[bytes] | AsyncIterator[bytes] | None
        if isinstance(self.body, Path):
            content, headers["Content-Length"] = read(self.body), str(self.body.stat().st_size)
        elif self.body is None or isinstance(self.body, bytes):
            content = self.body
        else:
            content, headers["Content-Type"] = _json(self.body), "application/json"
        if token:
            headers.update({"X-API-Key": token} if token.startswith("ntl_") else {"Authorization": "Bearer " + token})
        headers.update(self.headers)
        return http.build_request(
            self.method, self.path, content=content, headers=headers, timeout=timeout or http.timeout
        )


def _get(table: str, key: str, **query: object) -> _Call:
    return _Call("GET", _path(table, "key", key, **query), is_repeatable=True, may_be_absent=True)


def _condition(if_version: int | None) -> dict[str, str]:
    if if_version is None:
        return {}
    return {"If-Match": f'"{if_version}"'} if if_version else {"If-None-Match": "*"}


def _put(table: str, key: str, value: object, ttl: str | None, if_version: int | None) -> _Call:
    condition = _condition(if_version)
    return _Call("PUT", _path(table, "key", key, ttl=ttl), {"value": value}, condition, is_repeatable=not condition)


def _delete(table: str, key: str) -> _Call:
    return _Call("DELETE", _path(table, "key", key), is_repeatable=True, may_be_absent=True)


def _append_path(table: str, *key: str, quiet: bool, hooks: bool, time: datetime | None, **query: object) -> str:
    flags = {"quiet": "true" if quiet else None, "hooks": None if hooks else "false"}
    return _path(table, "append", *key, time=_milliseconds(time), **flags, **query)


def _append(path: str, value: object, idempotency_key: str | None, if_version: int | None) -> _Call:
    headers = _append_headers(idempotency_key or _random_idempotency_key()) | _condition(if_version)
    # Each attempt sends the same bytes, even if the caller changes the value meanwhile.
    return _Call("POST", path, _json({"value": value}), headers, is_repeatable=True, is_append=True)


def _random_idempotency_key() -> str:
    return secrets.token_hex(8)


def _append_headers(idempotency_key: str) -> dict[str, str]:
    return {"Content-Type": "application/json", "Idempotency-Key": idempotency_key}


def _entries(table: str, key: str, state: State | Iterable[State] | None, **query: object) -> _Call:
    states = state if state is None or isinstance(state, str) else ",".join(state)
    return _Call("GET", _path(table, "entries", key, state=states, **query), is_repeatable=True, may_be_absent=True)


def _page(reply: httpx.Response) -> Page:
    if reply.status_code == 404:
        return {"entries": [], "more": False, "version": 0, "unread": 0, "revision": 0}
    page = reply.json()
    for entry in page["entries"]:
        _convert_time(entry)
    if etag := reply.headers.get("ETag"):
        # An ETag is "VERSION-STAMP". A proxy that compresses the reply puts W/ before it.
        page["version"] = int(etag.removeprefix("W/").strip('"').partition("-")[0])
    return cast(Page, page)


def _mark(table: str, key: str, offsets: str | Iterable[str] | None, up_to: str | None, state: State) -> _Call:
    if isinstance(offsets, str):
        offsets = [offsets]
    body = {"offsets": None if offsets is None else list(offsets), "up_to": up_to, "state": state}
    return _Call("POST", _path(table, "mark", key), _given(body), is_repeatable=True)


def _delete_entry(table: str, key: str, **query: str) -> _Call:
    return _Call("DELETE", _path(table, "entries", key, **query), is_repeatable=True, may_be_absent=True)


def _create_log(table: str, key: str, idle_seconds: int | None) -> _Call:
    headers = {} if idle_seconds is None else {"Stream-TTL": str(idle_seconds)}
    return _Call("PUT", _path(table, "log", key), [], headers, is_repeatable=True)


def _close_log(table: str, key: str) -> _Call:
    return _Call("POST", _path(table, "log", key), headers={"Stream-Closed": "true"}, is_repeatable=True)


def _set_rules(table: str, read: Rule | None, write: Rule | None) -> _Call:
    return _Call("PUT", _path(table), _given({"read": read, "write": write}), is_repeatable=True)


def _revoke(sub: str | int, sid: str | None, iss: str | None, keep: str | None) -> _Call:
    # This clock signs the tokens, and the node's may be behind it.
    body = {"sub": str(sub), "sid": sid, "iss": iss, "keep": keep, "before": int(time.time())}
    return _Call("POST", "/token/revoke", _given(body), is_repeatable=True)


def _upload(path: str, content: bytes | os.PathLike[str], content_type: str | None, ttl: str | None) -> _Call:
    body = content if isinstance(content, bytes) else Path(content)
    headers = {"Content-Type": content_type} if content_type else {}
    return _Call("PUT", _path("file", *path.split("/"), ttl=ttl), body, headers, is_repeatable=True)


def _download(path: str) -> _Call:
    return _Call("GET", _path("file", *path.split("/")), is_repeatable=True)


def _watch_path(table: str, key: str | None, prefix: str | None) -> str:
    return _path(table, "subscribe", key=key, prefix=prefix or None)


def _pieces(path: Path) -> Generator[bytes, None, None]:
    with path.open("rb") as file:
        while piece := file.read(_PIECE_BYTES):
            yield piece


async def _pieces_in_thread(path: Path) -> AsyncIterator[bytes]:
    with path.open("rb") as file:
        while piece := await asyncio.to_thread(file.read, _PIECE_BYTES):
            yield piece


@contextmanager
def _replacing(path: Path) -> Iterator[BinaryIO]:
    """A download that breaks off leaves the old file."""
    part = path.with_name(f".{secrets.token_hex(8)}.part")
    try:
        with part.open("xb") as file:
            yield file
        part.replace(path)
    finally:
        part.unlink(missing_ok=True)


# --- Replies and retries ---


def _content(reply: httpx.Response) -> Any:
    if not reply.is_success or not reply.content:
        return None
    return reply.json() if reply.headers.get("Content-Type", "").startswith("application/json") else reply.content


def _is_whole_503(reply: httpx.Response) -> bool:
    """Stop reading here, and httpx closes the connection. In the pool it would lead the next request to the same node."""
    return reply.status_code == 503 and str(reply.num_bytes_downloaded) == reply.headers.get("Content-Length")


def _refusal(reply: httpx.Response, body: bytes) -> Refused:
    try:
        fields = dict(json.loads(body))
    except (ValueError, TypeError):  # a proxy's page
        fields = {}
    wait = reply.headers.get("Retry-After", "")
    return Refused(
        fields.get("error", f"HTTP status {reply.status_code}"),
        reply.status_code,
        cast(Record, fields) if "version" in fields else None,
        int(wait) if wait.isdecimal() else None,
    )


def _was_not_executed(call: _Call, error: Exception) -> bool:
    if not isinstance(error, Refused):
        return isinstance(error, (httpx.ConnectError, httpx.ConnectTimeout))
    if error.status == 503 and "may still take effect" not in str(error):
        # The node sends Retry-After when it does not admit a request, and when another node has not confirmed it.
        # Durable Streams has it on every 503.
        is_not_admitted = error.retry_after is not None and call.path.split("/")[2:3] != ["log"]
        return is_not_admitted or "nothing was changed" in str(error)
    return error.status == 429


class _Retries:
    def __init__(self, call: _Call, seconds: float | None, timeout: float) -> None:
        if seconds is None:
            seconds = _APPEND_RETRY_SECONDS if call.is_append else _RETRY_SECONDS
        self.call, self.tries = call, 0
        #: The timeout of the next try.
        self.timeout = self.timeout_max = timeout
        if call.is_append:
            seconds = min(seconds, _APPEND_RETRY_SECONDS_MAX)
            self.timeout = min(timeout, _ATTEMPT_SECONDS_MIN)
            self.timeout_max = min(timeout, _ATTEMPT_SECONDS_MAX)
        self.seconds = seconds
        self.start_clock()

    def start_clock(self) -> None:
        self.began = time.monotonic()
        self.deadline = self.began + self.seconds

    def pause_after(self, error: Exception) -> float:
        """The seconds until the next try. Raises the error if there is none."""
        may_pass = not isinstance(error, Refused) or error.status in (408, 502, 503, 504)
        if _is_permanent(error) or not (_was_not_executed(self.call, error) or self.call.is_repeatable and may_pass):
            raise error
        pause = _retry_after(error) + random.uniform(0.05, 0.1) * min(20, 1 << self.tries)
        self.tries += 1
        next_try = time.monotonic() + pause
        if next_try >= self.deadline:
            raise error
        if self.call.is_append:
            timeout = max(_ATTEMPT_SECONDS_MIN, next_try - self.began)
            self.timeout = min(timeout, self.timeout_max, self.deadline - next_try)
        return pause


def _retry_after(error: Exception | None) -> int:
    return error.retry_after or 0 if isinstance(error, Refused) else 0


def _is_permanent(error: Exception) -> bool:
    """Whether the client's own settings are wrong, so that waiting would only hide it."""
    return isinstance(
        error, (httpx.UnsupportedProtocol, httpx.LocalProtocolError)
    ) or "CERTIFICATE_VERIFY_FAILED" in str(error)


# --- Batches ---

#: An entry's offset, or why it has none.
_Outcome = str | BatchError


@dataclass
class _Run:
    """Consecutive entries of one log, which always travel in the same request.

    The node remembers an entry by the request's Idempotency-Key and by its number among that log's entries in the
    request. So a retry must send the whole run again, and each run of a log needs another Idempotency-Key.
    """

    key: str
    #: Each entry's position in the caller's list.
    positions: list[int]
    #: Each entry's JSON in the request.
    items: list[bytes]
    #: How many entries of this log come before the run.
    start: int = 0
    #: Whether the node may have executed a request with this run.
    may_be_stored: bool = False

    @property
    def size_bytes(self) -> int:
        return sum(map(len, self.items))

    def halves(self) -> list[_Run]:
        middle = len(self.items) // 2
        return [
            _Run(self.key, self.positions[:middle], self.items[:middle], self.start),
            _Run(self.key, self.positions[middle:], self.items[middle:], self.start + middle),
        ]


class _Batch(Generic[_T]):
    """Appends to many logs. It packs runs into requests, and repeats the runs whose outcome is unknown.

    A run is halved only if it is too large by itself, and never to fill a request. So a caller who repeats the
    batch with the same idempotency key gets the same runs, which the node recognizes.
    """

    def __init__(self, path: str, runs: Iterable[_Run], idempotency_key: str | None, entries_max: int) -> None:
        self.path = path
        self.unsent = deque(runs)
        self.idempotency_key = idempotency_key or _random_idempotency_key()
        self.entries_max = entries_max
        self.bytes_max = _BATCH_BODY_BYTES_MAX
        #: The runs of the next attempt.
        self.runs: list[_Run] = []
        #: By the caller's positions.
        self.outcomes: dict[int, _Outcome] = {}
        #: The logs with an entry that may still arrive, or that a repeat may store. A later entry would overtake it.
        self.stopped_keys: dict[str, BatchError] = {}

    def body(self, items: bytes) -> bytes:
        raise NotImplementedError

    def outcomes_in(self, reply: Any) -> Iterable[_Outcome]:
        """The outcome of each entry of the request, in its order."""
        raise NotImplementedError

    def fail_too_large(self, position: int, error: Refused) -> None:
        """The node has refused a request with only this entry."""
        raise NotImplementedError

    def result(self) -> _T:
        raise NotImplementedError

    def attempts(self, retry_for: float | None, timeout: float) -> Iterator[_Retries]:
        """The client makes each attempt, and reports it with `pause_after_reply` or `pause_after_error`."""
        while self.take_runs():
            self.retries = _Retries(self.call(), retry_for, timeout)
            while self.runs:
                yield self.retries

    def take_runs(self) -> bool:
        """Fills the next request. False means that the batch is done."""
        count = size_bytes = 0
        while self.unsent:
            run = self.unsent[0]
            if stop := self.stopped_keys.get(run.key):
                for position in self.unsent.popleft().positions:
                    self.outcomes[position] = stop
                continue
            count += len(run.items)
            size_bytes += run.size_bytes
            is_full = count > self.entries_max or size_bytes > self.bytes_max
            # A request has one Idempotency-Key, which depends on `start`.
            if self.runs and (is_full or run.start != self.runs[0].start):
                break
            self.runs.append(self.unsent.popleft())
        return bool(self.runs)

    def call(self) -> _Call:
        idempotency_key = self.idempotency_key
        if start := self.runs[0].start:
            # A suffix could make the key too long, or equal to another one of the caller's.
            idempotency_key = hashlib.sha256(f"{start} {idempotency_key}".encode()).hexdigest()
        body = self.body(b",".join(item for run in self.runs for item in run.items))
        return _Call("POST", self.path, body, _append_headers(idempotency_key), is_repeatable=True, is_append=True)

    def positions(self) -> list[int]:
        """The caller's position of each entry of the request."""
        return [position for run in self.runs for position in run.positions]

    def stop(self, run: _Run, status: int) -> None:
        reason = f"Not sent, because an earlier entry of this log got {status}"
        self.stopped_keys[run.key] = {"status": status, "error": reason}

    def first_error(self, run: _Run, status: int) -> BatchError | None:
        for position in run.positions:
            outcome = self.outcomes[position]
            if not isinstance(outcome, str) and outcome["status"] == status:
                return outcome
        return None

    def pause_after_reply(self, reply: Any) -> float:
        """The seconds until the next attempt."""
        for position, outcome in zip(self.positions(), self.outcomes_in(reply), strict=True):
            # An entry that has its offset is stored, even if its run's retry gets 503.
            if not isinstance(self.outcomes.get(position), str):
                self.outcomes[position] = outcome
        for run in self.runs:
            if self.first_error(run, 507):
                self.stop(run, 507)
        self.runs = [run for run in self.runs if self.first_error(run, 503)]
        if self.runs and (error := self.first_error(self.runs[0], 503)):
            self.retries.call = self.call()
            return self.pause_after_error(Refused(error["error"], 503))
        return 0

    def pause_after_error(self, error: Exception) -> float:
        """The seconds until the next attempt. Raises the error of a request that gives up without any result."""
        if isinstance(error, Refused) and error.status == 413:
            self.split_request(error)
            return 0
        if not _was_not_executed(self.retries.call, error):
            for run in self.runs:
                run.may_be_stored = True
        try:
            return self.retries.pause_after(error)
        except (Refused, httpx.TransportError):
            # Entries that an earlier reply has answered keep that outcome.
            if any(position not in self.outcomes for position in self.positions()):
                raise
        for run in self.runs:
            self.stop(run, 503)
        self.runs = []
        return 0

    def split_request(self, error: Refused) -> None:
        """The node's --max-value, or the burst of its --rate, allows only a smaller request."""
        runs, self.runs = self.runs, []
        first = runs[0]
        if len(runs) > 1:
            self.bytes_max = sum(run.size_bytes for run in runs) // 2
            self.unsent.extendleft(reversed(runs))
        elif first.may_be_stored:
            # Another node may have taken the whole run. Its second half would then be stored twice.
            raise error
        elif len(first.items) > 1:
            self.unsent.extendleft(reversed(first.halves()))
        else:
            self.fail_too_large(first.positions[0], error)


class _KeysBatch(_Batch[BatchResult]):
    """One value for many logs."""

    def __init__(self, path: str, keys: Iterable[str | int], value: object, idempotency_key: str | None) -> None:
        if isinstance(keys, (str, bytes)):
            raise TypeError(f"keys must be a list: each character of {keys!r} would name a log")
        self.keys = list(dict.fromkeys(map(str, keys)))
        self.value = _json(value)
        runs = (_Run(key, [position], [_json(key)]) for position, key in enumerate(self.keys))
        entries_max = min(_BATCH_ENTRIES_MAX, _BATCH_VALUES_BYTES_MAX // len(self.value))
        super().__init__(path, runs, idempotency_key, entries_max)

    def body(self, items: bytes) -> bytes:
        return b'{"keys":[%b],"value":%b}' % (items, self.value)

    def outcomes_in(self, reply: Any) -> Iterable[_Outcome]:
        return [reply["offsets"].get(run.key) or reply["errors"][run.key] for run in self.runs]

    def fail_too_large(self, position: int, error: Refused) -> None:
        # The value is too large for all other logs too.
        raise error

    def result(self) -> BatchResult:
        result: BatchResult = {"offsets": {}, "errors": {}}
        for position, outcome in self.outcomes.items():
            if isinstance(outcome, str):
                result["offsets"][self.keys[position]] = outcome
            else:
                result["errors"][self.keys[position]] = outcome
        return result


class _EntriesBatch(_Batch[EntriesResult]):
    """Different entries, of which several may go to one log."""

    def __init__(self, path: str, entries: Iterable[NewEntry], idempotency_key: str | None) -> None:
        logs: dict[str, _Run] = {}
        for position, entry in enumerate(entries):
            if entry.get("key") is None:
                raise ValueError(f"entries[{position}] needs a key")
            key = str(entry["key"])
            fields = {**entry, "key": key}
            if "time" in entry:
                fields["time"] = _milliseconds(entry["time"])
            if key not in logs:
                logs[key] = _Run(key, [], [])
            logs[key].positions.append(position)
            logs[key].items.append(_json(fields))
        runs = (run for log in logs.values() for run in self.halve_to_fit(log))
        # Only runs with the same start can share a request.
        super().__init__(path, sorted(runs, key=lambda run: run.start), idempotency_key, _BATCH_ENTRIES_MAX)

    def halve_to_fit(self, run: _Run) -> Iterator[_Run]:
        count = len(run.items)
        if count > 1 and (count > _RUN_ENTRIES_MAX or run.size_bytes > _BATCH_BODY_BYTES_MAX):
            for half in run.halves():
                yield from self.halve_to_fit(half)
        else:
            yield run

    def body(self, items: bytes) -> bytes:
        return b'{"entries":[%b]}' % items

    def outcomes_in(self, reply: Any) -> Iterable[_Outcome]:
        return [offset or reply["errors"][str(index)] for index, offset in enumerate(reply["offsets"])]

    def fail_too_large(self, position: int, error: Refused) -> None:
        self.outcomes[position] = {"status": error.status, "error": str(error)}

    def pause_after_error(self, error: Exception) -> float:
        # The node names a malformed entry by its position in the request, which the caller does not know.
        if isinstance(error, Refused) and (named := re.match(r"entries\[(\d+)\](.*)", str(error))):
            error = Refused(f"entries[{self.positions()[int(named[1])]}]{named[2]}", error.status)
        return super().pause_after_error(error)

    def result(self) -> EntriesResult:
        result: EntriesResult = {"offsets": [None] * len(self.outcomes), "errors": {}}
        for position, outcome in sorted(self.outcomes.items()):
            if isinstance(outcome, str):
                result["offsets"][position] = outcome
            else:
                result["errors"][position] = outcome
        return result


# --- Streams ---


class _Stream(Generic[_T]):
    """Server-Sent Events over one connection after another. Bytes go in, and what the caller gets comes out."""

    def __init__(self) -> None:
        self.tries = 0
        self.is_over = False
        #: The node's last `retry:`. It outlasts attempts that fail.
        self.retry_ms: int | None = None
        self.begin(is_renewable=False)

    def lookup(self) -> _Call | None:
        """A request that must come before the next connection. `found` gets its reply."""
        return None

    def found(self, reply: Any) -> None:
        raise NotImplementedError

    def call(self) -> _Call:
        raise NotImplementedError

    def handle(self, control: str | None, data: dict[str, Any], event_id: str | None) -> Iterator[_T]:
        raise NotImplementedError

    def begin(self, is_renewable: bool) -> None:
        self.is_renewable, self.began = is_renewable, time.monotonic()
        self.unread = bytearray()
        self.message: dict[str, str] = {}
        self.must_disconnect = False

    def receive(self, piece: bytes) -> Iterator[_T]:
        # httpx's own lines also end at U+2028 and its like, which a value may contain.
        self.unread += piece
        if b"\n" not in piece:
            return
        *lines, self.unread = self.unread.split(b"\n")
        for line in lines:
            name, colon, text = line.decode().partition(":")
            if name == "retry":
                self.retry_ms = int(text)
            elif name:
                self.message[name] = text[1:]
            elif colon:
                yield from self.handle("heartbeat", {}, None)
            else:
                yield from self.end_message()
            if self.must_disconnect:
                return

    def end_message(self) -> Iterator[_T]:
        message, self.message, self.tries = self.message, {}, 0
        # Tokens of a few seconds are left to end, or each connection would begin with this warning.
        if message.get("event") == "expiring" and self.is_renewable and time.monotonic() - self.began > 5:
            self.must_disconnect = True
        else:
            data = json.loads(message.get("data") or "{}")
            if data.get("event") == "Appended":
                _convert_time(data)
            yield from self.handle(message.get("event"), data, message.get("id"))

    def pause_after(self, error: Exception | None) -> float:
        """The seconds until the next connection. Raises an error that another connection would meet too."""
        if isinstance(error, Refused):
            if (
                error.status < 500
                and error.status not in (408, 429)
                and not (error.status == 401 and self.is_renewable)
            ):
                raise error
        elif error and _is_permanent(error):
            raise error
        if self.must_disconnect and not error:
            return 0
        if self.retry_ms is not None and not error:
            return self.retry_ms / 1000
        self.tries += 1
        # After a restart of the node not all come back in the same moment.
        backoff = _retry_after(error) + random.random() * min(_BACKOFF_SECONDS_MAX, 1 << self.tries - 1)
        # After a failure another node may serve at once, so only a crowd waits for the node's advice.
        if self.retry_ms is not None and self.retry_ms > _USUAL_ADVICE_MS_MAX:
            return max(backoff, self.retry_ms / 1000)
        return backoff


class _Log(_Stream[Entry]):
    def __init__(self, table: str, key: str, start: str | int, on_reset: Callable[[], object] | None) -> None:
        super().__init__()
        self.table, self.key, self.position, self.on_reset = table, key, str(start), on_reset

    def lookup(self) -> _Call | None:
        # The end moves, so a second connection must not begin there again.
        is_relative = self.position == "end" or self.position.startswith("-")
        return _get(self.table, self.key, **{"from": self.position}) if is_relative else None

    def found(self, reply: Any) -> None:
        self.position = (reply or {}).get("offset", "start")

    def call(self) -> _Call:
        return _Call("GET", _path(self.table, "subscribe", self.key, **{"from": self.position}))

    def handle(self, control: str | None, data: dict[str, Any], event_id: str | None) -> Iterator[Entry]:
        event = control or data.get("event")
        if event == "Closed":
            self.is_over = self.must_disconnect = True
        if event in ("Deleted", "Expired", "Evicted") or event == "reset" and "offset" in data:
            self.position = "start"
            if self.on_reset:
                self.on_reset()
        self.position = data.get("offset", self.position)
        if event == "Appended":
            yield cast(Entry, data)


class _Changes(_Stream[Change]):
    """It remembers what the caller knows. After a lost connection, the caller gets only what is new."""

    def __init__(self, path: str) -> None:
        super().__init__()
        self.path = path
        self.stamps: dict[tuple[str, str], tuple[int, int | None]] = {}
        self.offsets: dict[tuple[str, str], str] = {}
        #: What must be seen again after a `reset`, or else is gone.
        self.doubted: set[tuple[str, str]] = set()
        self.last_id: str | None = None
        self.is_current = False

    def call(self) -> _Call:
        if self.last_id:
            return _Call("GET", self.path, headers={"Last-Event-ID": self.last_id})
        self.doubted.update(self.stamps)
        return _Call("GET", self.path)

    def handle(self, control: str | None, data: dict[str, Any], event_id: str | None) -> Iterator[Change]:
        if control == "reset" and "key" not in data:
            self.doubted.update(self.stamps)
        elif data and not control and self.is_news(data):
            yield cast(Change, data)
        self.last_id = event_id or self.last_id
        # An id, or a heartbeat, comes when the present state is complete.
        if control == "heartbeat" or event_id and not control:
            for table, key in list(self.doubted):
                gone = {"event": "Deleted", "table": table, "key": key}
                if self.is_news(gone):
                    yield cast(Change, gone)
            self.is_current = True

    def is_news(self, change: dict[str, Any]) -> bool:
        name = (change["table"], change["key"])
        if change["event"] == "Published":
            return True
        if "offset" in change:
            before = self.offsets.get(name, "")
            self.offsets[name] = max(before, change["offset"] + change["event"])
            return self.offsets[name] != before
        self.doubted.discard(name)
        if change["event"] == "Updated":
            # A long hash, set or sorted set comes without its value: only its version and what was changed.
            record = change.get("value") or change
            stamp = (record["version"], record.get("timestamp"))
            if self.stamps.get(name) in (stamp, (stamp[0], None)):
                return False
            self.stamps[name] = stamp
        else:
            self.offsets.pop(name, None)
            if self.stamps.pop(name, None) is None:
                return False
        if self.is_current:
            change.pop("initial", None)
        return True


# --- The clients ---


class Client:
    """A node, and the connections to it. Make one for each process, and share it between threads.

    url        the node's address, with the path under which a proxy serves it
    token      a token, an API key, or a function that is called for each request. None from it means "signed out"
    timeout    the seconds that the node may be silent in a request
    retry_for  the seconds during which a failed request is sent again, if that is safe: 10 by default, and 60 for appends
    silence    the seconds without a heartbeat after which a stream connects again
    verify     an `ssl.SSLContext` for your own certificate authority
    """

    def __init__(
        self,
        url: str = _LOCAL_NODE,
        token: str | Callable[[], str | None] | None = None,
        *,
        timeout: float = 30,
        retry_for: float | None = None,
        silence: float = 45,
        verify: ssl.SSLContext | bool = True,
    ) -> None:
        self.token, self.timeout, self.retry_for, self.silence = token, timeout, retry_for, silence
        verify = httpx.create_ssl_context(verify=verify)
        self._http = httpx.Client(base_url=url, timeout=timeout, verify=verify, limits=_LIMITS)
        self._fresh = httpx.Client(base_url=url, timeout=timeout, verify=verify, limits=_NO_REUSE)

    def close(self) -> None:
        self._http.close()
        self._fresh.close()

    def __enter__(self: _Client) -> _Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def get(self, table: str, key: str) -> Record | None:
        """The record, or None if there is none."""
        return cast("Record | None", self._execute(_get(table, key)))

    def put(
        self, table: str, key: str, value: object, *, ttl: str | None = None, if_version: int | None = None
    ) -> Record:
        """Writes a record. With `if_version` it is refused with 412 if the record has another one; 0 means no record."""
        return cast(Record, self._execute(_put(table, key, value, ttl, if_version)))

    def patch(self, table: str, key: str, changes: Mapping[str, object]) -> Record:
        """Changes fields of an object. None removes one."""
        return cast(Record, self._execute(_Call("PATCH", _path(table, "key", key), dict(changes))))

    def delete(self, table: str, key: str) -> None:
        """Deletes the record, if there is one."""
        self._execute(_delete(table, key))

    def publish(self, table: str, key: str, value: object) -> None:
        """Sends a message that is not stored to the subscribers of a key."""
        self._execute(_Call("POST", _path(table, "publish", key), {"value": value}))

    def append(
        self,
        table: str,
        key: str,
        value: object,
        *,
        id: str | None = None,
        quiet: bool = False,
        hooks: bool = True,
        state: State | None = None,
        time: datetime | None = None,
        keep: int | None = None,
        keep_for: str | None = None,
        ttl: str | None = None,
        if_version: int | None = None,
        idempotency_key: str | None = None,
    ) -> str:
        """Appends an entry and returns its offset. It makes the log if there is none.

        With an `id`, the entry replaces the older one with that id, and is unread. With `quiet`, it takes the older
        one's state instead. Both need an inbox: a log whose `keep`, or whose table's, is at most 1,000.

        With `hooks=False`, no webhook or push hook sends the entry. `state` is its first state in an inbox.
        `time` imports an old entry, which no hook sends. It must be later than that of every entry that the log has had.
        With `if_version` it is refused with 412 if the log has changed since `entries` returned that `version`.

        It retries for up to a minute, and the entry is stored once. If it gives up, the entry may have been stored.
        With your own `idempotency_key`, you can safely repeat the call within five minutes.
        """
        path = _append_path(
            table, key, id=id, quiet=quiet, hooks=hooks, state=state, time=time, keep=keep, keep_for=keep_for, ttl=ttl
        )
        return cast(str, self._execute(_append(path, value, idempotency_key, if_version))["offset"])

    def append_many(
        self,
        table: str,
        keys: Iterable[str | int],
        value: object,
        *,
        id: str | None = None,
        quiet: bool = False,
        hooks: bool = True,
        state: State | None = None,
        time: datetime | None = None,
        keep: int | None = None,
        keep_for: str | None = None,
        ttl: str | None = None,
        idempotency_key: str | None = None,
    ) -> BatchResult:
        """Appends one entry to each of any number of logs. It retries as `append` does.

        Look at `errors` in the result: it names the logs that refused the entry, or did not confirm it in time.
        If a whole request fails, it raises, and some logs may have the entry.
        With your own `idempotency_key`, you can safely repeat the call within five minutes.
        """
        path = _append_path(
            table, id=id, quiet=quiet, hooks=hooks, state=state, time=time, keep=keep, keep_for=keep_for, ttl=ttl
        )
        return self._send_batch(_KeysBatch(path, keys, value, idempotency_key))

    def append_entries(
        self,
        table: str,
        entries: Iterable[NewEntry],
        *,
        keep: int | None = None,
        keep_for: str | None = None,
        ttl: str | None = None,
        idempotency_key: str | None = None,
    ) -> EntriesResult:
        """Appends any number of different entries, such as `{"key": "17", "value": "Hello"}`. It retries as `append` does.

        Each log gets its entries in the given order. Look at `errors` in the result, as for `append_many`.
        If a whole request fails, it raises, and some entries may be stored.
        With your own `idempotency_key`, you can safely repeat the call with the same entries within five minutes.
        """
        path = _path(table, "append", keep=keep, keep_for=keep_for, ttl=ttl)
        return self._send_batch(_EntriesBatch(path, entries, idempotency_key))

    def entries(
        self,
        table: str,
        key: str,
        *,
        before: str | None = None,
        limit: int | None = None,
        state: State | Iterable[State] | None = None,
        id: str | None = None,
    ) -> Page:
        """A log's newest entries, 20 by default. For the next page, pass the last entry's offset as `before`.

        In an inbox, `state` selects the entries with that state, or with one of several.
        With `id`, the page has only the entry with that id, or none.
        """
        return _page(self._send(_entries(table, key, state, before=before, limit=limit, id=id)))

    def mark(
        self,
        table: str,
        key: str,
        offsets: str | Iterable[str] | None = None,
        state: State = "read",
        *,
        up_to: str | None = None,
    ) -> int:
        """Sets the state of one entry of an inbox, or of several, and returns the number of unread entries.

        With `up_to` instead of `offsets`, it marks the unread entries up to that offset as read.
        """
        return cast(int, self._execute(_mark(table, key, offsets, up_to, state))["unread"])

    def delete_entry(self, table: str, key: str, offset: str) -> bool:
        """Deletes one entry of a log. False means that it was gone already, perhaps by an attempt whose reply was lost."""
        return self._execute(_delete_entry(table, key, offset=offset)) is not None

    def withdraw(self, table: str, key: str, id: str) -> bool:
        """Deletes the entry with this id from an inbox. It returns what `delete_entry` does."""
        return self._execute(_delete_entry(table, key, id=id)) is not None

    def create_log(self, table: str, key: str, *, idle_seconds: int | None = None) -> None:
        """Makes an empty log, which expires `idle_seconds` after its last use."""
        self._execute(_create_log(table, key, idle_seconds))

    def close_log(self, table: str, key: str) -> None:
        """Ends a log. Its readers are notified, and later appends are refused with 409."""
        self._execute(_close_log(table, key))

    def upload(
        self, path: str, content: bytes | os.PathLike[str], *, content_type: str | None = None, ttl: str | None = None
    ) -> File:
        """Stores bytes, or a file of any size, as USER/NAME."""
        return cast(File, self._execute(_upload(path, content, content_type, ttl)))

    def download(self, path: str, to: str | os.PathLike[str]) -> None:
        """Saves the file USER/NAME. `to` is replaced when all bytes are there."""
        with closing(self._send(_download(path), stream=True)) as reply, _replacing(Path(to)) as file:
            file.writelines(reply.iter_bytes())

    def log_in(self, user: str, secret: str) -> str:
        """Logs in to an account of the node. The client uses the token from now on, and returns it."""
        self.token = token = cast(str, self._execute(_Call("POST", _path("auth", user), {"secret": secret}))["token"])
        return token

    def revoke(
        self, sub: str | int, *, sid: str | None = None, iss: str | None = None, keep: str | None = None
    ) -> dict[str, Any]:
        """Ends a user's tokens, streams and pushes, or only those of one sign-in. It takes about a second.

        The reply's `known` is False if the node has not seen this user lately: check `sub` and `iss`.
        """
        return cast("dict[str, Any]", self._execute(_revoke(sub, sid, iss, keep)))

    def set_rules(self, table: str, *, read: Rule | None = None, write: Rule | None = None) -> None:
        """Says who may read and write a table. It needs the admin's token."""
        self._execute(_set_rules(table, read, write))

    def request(self, method: str, path: str, body: object = None, *, headers: Mapping[str, str] | None = None) -> Any:
        """Calls any route. The body is JSON or bytes, and so is the reply."""
        return self._execute(_Call(method, path, body, headers or {}, is_repeatable=method == "GET"))

    def watch(self, table: str, key: str | None = None, *, prefix: str | None = None) -> Generator[Change, None, None]:
        """Yields the present records of a table, a key or a prefix, and then every change. It connects again by itself."""
        return self.subscribe(_watch_path(table, key, prefix))

    def subscribe(self, path: str) -> Generator[Change, None, None]:
        """Like `watch`, for any route that sends events, such as /subscribe?topic=a/b&topic=c/*."""
        return self._listen(_Changes(path))

    def follow(
        self,
        table: str,
        key: str,
        start: str | int = "end",
        *,
        on_reset: Callable[[], object] | None = None,
    ) -> Generator[Entry, None, None]:
        """Yields each entry of a log, once and in order, until the log is closed.

        `start` is "end", "start", an offset, or -N for the last N entries. If entries were dropped before they
        were read, it calls `on_reset` and goes on with the next one that the log has.
        """
        return self._listen(_Log(table, key, start, on_reset))

    def _token(self) -> str | None:
        return self.token() if callable(self.token) else self.token

    def _execute(self, call: _Call) -> Any:
        return _content(self._send(call))

    def _send(self, call: _Call, stream: bool = False) -> httpx.Response:
        retries = _Retries(call, self.retry_for, self.timeout)
        while True:
            token = self._token()
            try:
                return self._attempt(retries, token, stream)
            except (Refused, httpx.TransportError) as error:
                time.sleep(retries.pause_after(error))

    def _send_batch(self, batch: _Batch[_T]) -> _T:
        for retries in batch.attempts(self.retry_for, self.timeout):
            token = self._token()
            try:
                reply = self._attempt(retries, token)
            except (Refused, httpx.TransportError) as error:
                pause = batch.pause_after_error(error)
            else:
                pause = batch.pause_after_reply(reply.json())
            time.sleep(pause)
        return batch.result()

    def _attempt(self, retries: _Retries, token: str | None, stream: bool = False) -> httpx.Response:
        http = self._fresh if retries.tries else self._http
        return self._send_once(http, retries.call, token, stream, retries.timeout)

    def _send_once(
        self,
        http: httpx.Client,
        call: _Call,
        token: str | None,
        stream: bool = False,
        timeout: float | None = None,
    ) -> httpx.Response:
        reply = http.send(call.build(http, token, _pieces, timeout), stream=True)
        if reply.is_success and stream:
            return reply
        with closing(reply):
            if reply.is_success or reply.status_code == 404 and call.may_be_absent:
                reply.read()
                return reply
            body = b""
            for piece in reply.iter_bytes():
                body += piece
                if _is_whole_503(reply):
                    break
        raise _refusal(reply, body)

    def _listen(self, stream: _Stream[_T]) -> Generator[_T, None, None]:
        while True:
            failure = None
            try:
                token = self._token()
                stream.begin(is_renewable=callable(self.token) and bool(token))
                if lookup := stream.lookup():
                    stream.found(_content(self._send_once(self._fresh, lookup, token)))
                with closing(self._send_once(self._fresh, stream.call(), token, True, self.silence)) as reply:
                    for piece in reply.iter_bytes():
                        yield from stream.receive(piece)
                        if stream.must_disconnect:
                            break
            except (Refused, httpx.TransportError) as error:
                failure = error
            if stream.is_over:
                return
            time.sleep(stream.pause_after(failure))


@asynccontextmanager
async def _holding_slot(slots: asyncio.Semaphore) -> AsyncIterator[None]:
    """Holds a slot until the block ends, or for `_SLOT_SECONDS_MAX`."""

    def release() -> None:
        if not timer.cancelled():
            timer.cancel()
            slots.release()

    await slots.acquire()
    timer = asyncio.get_running_loop().call_later(_SLOT_SECONDS_MAX, release)
    try:
        yield
    finally:
        release()


class AsyncClient:
    """`Client` for asyncio, with the same methods. `token` may also be an async function. Make one for each event loop."""

    def __init__(
        self,
        url: str = _LOCAL_NODE,
        token: str | Callable[[], str | None | Awaitable[str | None]] | None = None,
        *,
        timeout: float = 30,
        retry_for: float | None = None,
        silence: float = 45,
        verify: ssl.SSLContext | bool = True,
    ) -> None:
        self.token, self.timeout, self.retry_for, self.silence = token, timeout, retry_for, silence
        verify = httpx.create_ssl_context(verify=verify)
        self._http = httpx.AsyncClient(base_url=url, timeout=timeout, verify=verify, limits=_ASYNC_LIMITS)
        self._fresh = httpx.AsyncClient(base_url=url, timeout=timeout, verify=verify, limits=_NO_REUSE)
        self._slots = asyncio.Semaphore(_CONCURRENT_REQUESTS_MAX)

    async def aclose(self) -> None:
        await self._http.aclose()
        await self._fresh.aclose()

    async def __aenter__(self: _AsyncClient) -> _AsyncClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    async def get(self, table: str, key: str) -> Record | None:
        return cast("Record | None", await self._execute(_get(table, key)))

    async def put(
        self, table: str, key: str, value: object, *, ttl: str | None = None, if_version: int | None = None
    ) -> Record:
        return cast(Record, await self._execute(_put(table, key, value, ttl, if_version)))

    async def patch(self, table: str, key: str, changes: Mapping[str, object]) -> Record:
        return cast(Record, await self._execute(_Call("PATCH", _path(table, "key", key), dict(changes))))

    async def delete(self, table: str, key: str) -> None:
        await self._execute(_delete(table, key))

    async def publish(self, table: str, key: str, value: object) -> None:
        await self._execute(_Call("POST", _path(table, "publish", key), {"value": value}))

    async def append(
        self,
        table: str,
        key: str,
        value: object,
        *,
        id: str | None = None,
        quiet: bool = False,
        hooks: bool = True,
        state: State | None = None,
        time: datetime | None = None,
        keep: int | None = None,
        keep_for: str | None = None,
        ttl: str | None = None,
        if_version: int | None = None,
        idempotency_key: str | None = None,
    ) -> str:
        path = _append_path(
            table, key, id=id, quiet=quiet, hooks=hooks, state=state, time=time, keep=keep, keep_for=keep_for, ttl=ttl
        )
        return cast(str, (await self._execute(_append(path, value, idempotency_key, if_version)))["offset"])

    async def append_many(
        self,
        table: str,
        keys: Iterable[str | int],
        value: object,
        *,
        id: str | None = None,
        quiet: bool = False,
        hooks: bool = True,
        state: State | None = None,
        time: datetime | None = None,
        keep: int | None = None,
        keep_for: str | None = None,
        ttl: str | None = None,
        idempotency_key: str | None = None,
    ) -> BatchResult:
        path = _append_path(
            table, id=id, quiet=quiet, hooks=hooks, state=state, time=time, keep=keep, keep_for=keep_for, ttl=ttl
        )
        return await self._send_batch(_KeysBatch(path, keys, value, idempotency_key))

    async def append_entries(
        self,
        table: str,
        entries: Iterable[NewEntry],
        *,
        keep: int | None = None,
        keep_for: str | None = None,
        ttl: str | None = None,
        idempotency_key: str | None = None,
    ) -> EntriesResult:
        path = _path(table, "append", keep=keep, keep_for=keep_for, ttl=ttl)
        return await self._send_batch(_EntriesBatch(path, entries, idempotency_key))

    async def entries(
        self,
        table: str,
        key: str,
        *,
        before: str | None = None,
        limit: int | None = None,
        state: State | Iterable[State] | None = None,
        id: str | None = None,
    ) -> Page:
        return _page(await self._send(_entries(table, key, state, before=before, limit=limit, id=id)))

    async def mark(
        self,
        table: str,
        key: str,
        offsets: str | Iterable[str] | None = None,
        state: State = "read",
        *,
        up_to: str | None = None,
    ) -> int:
        return cast(int, (await self._execute(_mark(table, key, offsets, up_to, state)))["unread"])

    async def delete_entry(self, table: str, key: str, offset: str) -> bool:
        return await self._execute(_delete_entry(table, key, offset=offset)) is not None

    async def withdraw(self, table: str, key: str, id: str) -> bool:
        return await self._execute(_delete_entry(table, key, id=id)) is not None

    async def create_log(self, table: str, key: str, *, idle_seconds: int | None = None) -> None:
        await self._execute(_create_log(table, key, idle_seconds))

    async def close_log(self, table: str, key: str) -> None:
        await self._execute(_close_log(table, key))

    async def upload(
        self,
        path: str,
        content: bytes | os.PathLike[str],
        *,
        content_type: str | None = None,
        ttl: str | None = None,
    ) -> File:
        return cast(File, await self._execute(_upload(path, content, content_type, ttl)))

    async def download(self, path: str, to: str | os.PathLike[str]) -> None:
        async with aclosing(await self._send(_download(path), stream=True)) as reply:
            with _replacing(Path(to)) as file:
                async for piece in reply.aiter_bytes():
                    await asyncio.to_thread(file.write, piece)

    async def log_in(self, user: str, secret: str) -> str:
        self.token = token = cast(
            str, (await self._execute(_Call("POST", _path("auth", user), {"secret": secret})))["token"]
        )
        return token

    async def revoke(
        self, sub: str | int, *, sid: str | None = None, iss: str | None = None, keep: str | None = None
    ) -> dict[str, Any]:
        return cast("dict[str, Any]", await self._execute(_revoke(sub, sid, iss, keep)))

    async def set_rules(self, table: str, *, read: Rule | None = None, write: Rule | None = None) -> None:
        await self._execute(_set_rules(table, read, write))

    async def request(
        self, method: str, path: str, body: object = None, *, headers: Mapping[str, str] | None = None
    ) -> Any:
        return await self._execute(_Call(method, path, body, headers or {}, is_repeatable=method == "GET"))

    def watch(self, table: str, key: str | None = None, *, prefix: str | None = None) -> AsyncGenerator[Change, None]:
        return self.subscribe(_watch_path(table, key, prefix))

    def subscribe(self, path: str) -> AsyncGenerator[Change, None]:
        return self._listen(_Changes(path))

    def follow(
        self,
        table: str,
        key: str,
        start: str | int = "end",
        *,
        on_reset: Callable[[], object] | None = None,
    ) -> AsyncGenerator[Entry, None]:
        return self._listen(_Log(table, key, start, on_reset))

    async def _token(self) -> str | None:
        token = self.token() if callable(self.token) else self.token
        return await token if inspect.isawaitable(token) else token

    async def _execute(self, call: _Call) -> Any:
        return _content(await self._send(call))

    async def _send(self, call: _Call, stream: bool = False) -> httpx.Response:
        retries = _Retries(call, self.retry_for, self.timeout)
        while True:
            token = await self._token()
            try:
                return await self._attempt(retries, token, stream)
            except (Refused, httpx.TransportError) as error:
                await asyncio.sleep(retries.pause_after(error))

    async def _send_batch(self, batch: _Batch[_T]) -> _T:
        for retries in batch.attempts(self.retry_for, self.timeout):
            token = await self._token()
            try:
                reply = await self._attempt(retries, token)
            except (Refused, httpx.TransportError) as error:
                pause = batch.pause_after_error(error)
            else:
                pause = batch.pause_after_reply(reply.json())
            await asyncio.sleep(pause)
        return batch.result()

    async def _attempt(self, retries: _Retries, token: str | None, stream: bool = False) -> httpx.Response:
        if retries.tries:
            # A retry waits for no slot, because it must arrive while the node remembers its idempotency key.
            return await self._send_once(self._fresh, retries.call, token, stream, retries.timeout)
        async with _holding_slot(self._slots):
            retries.start_clock()
            return await self._send_once(self._http, retries.call, token, stream, retries.timeout)

    async def _send_once(
        self,
        http: httpx.AsyncClient,
        call: _Call,
        token: str | None,
        stream: bool = False,
        timeout: float | None = None,
    ) -> httpx.Response:
        reply = await http.send(call.build(http, token, _pieces_in_thread, timeout), stream=True)
        if reply.is_success and stream:
            return reply
        async with aclosing(reply):
            if reply.is_success or reply.status_code == 404 and call.may_be_absent:
                await reply.aread()
                return reply
            body = b""
            async for piece in reply.aiter_bytes():
                body += piece
                if _is_whole_503(reply):
                    break
        raise _refusal(reply, body)

    async def _listen(self, stream: _Stream[_T]) -> AsyncGenerator[_T, None]:
        while True:
            failure = None
            try:
                token = await self._token()
                stream.begin(is_renewable=callable(self.token) and bool(token))
                if lookup := stream.lookup():
                    stream.found(_content(await self._send_once(self._fresh, lookup, token)))
                async with aclosing(
                    await self._send_once(self._fresh, stream.call(), token, True, self.silence)
                ) as reply:
                    async for piece in reply.aiter_bytes():
                        for event in stream.receive(piece):
                            yield event
                        if stream.must_disconnect:
                            break
            except (Refused, httpx.TransportError) as error:
                failure = error
            if stream.is_over:
                return
            await asyncio.sleep(stream.pause_after(failure))
