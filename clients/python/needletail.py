"""Needletail's client for Python: records, logs and live updates.

    from needletail import put, watch

    put("http://127.0.0.1:6660/flights/key/LH454", {"gate": "B44"}, token=token)
    for change in watch("http://127.0.0.1:6660/flights/subscribe"):
        print(change["key"], change.get("value"))

One file, nothing but the standard library, Python 3.8 or later. Install its folder with pip, or fetch it from any node:
curl -O http://127.0.0.1:6660/assets/needletail.py
"""
import json
import random
import time
from http.client import HTTPException
from urllib.error import HTTPError
from urllib.request import Request, urlopen

__all__ = ["Refused", "append", "delete", "follow", "get", "patch", "post", "publish", "put", "watch"]


class Refused(Exception):
    """The node's answer to a request that it did not execute: its sentence, and the `status`."""

    def __init__(self, status, body):
        super().__init__(body.get("error", f"HTTP status {status}"))
        self.status = status
        #: The present record, where a condition did not hold.
        self.record = body if "version" in body else None


def _open(method, url, token, headers, body=None, timeout=30):
    fields = {} if body is None else {"Content-Type": "application/json"}
    key = token() if callable(token) else token
    if key:
        fields.update({"X-API-Key": key} if key.startswith("ntl_") else {"Authorization": "Bearer " + key})
    fields.update(headers or {})
    data = None if body is None else json.dumps(body).encode()
    try:
        return urlopen(Request(url, data, fields, method=method), timeout=timeout)
    except HTTPError as error:
        with error:
            try:
                said = json.load(error)
            except ValueError:  # a proxy's page
                said = {}
        raise Refused(error.code, said if isinstance(said, dict) else {}) from None


def _ask(method, url, token, headers, body=None):
    with _open(method, url, token, headers, body) as answer:
        data = answer.read()
        if answer.headers.get_content_type() != "application/json":
            return data or None
        return json.loads(data or "null")


def get(url, token=None, headers=None):
    """The record, or whatever else the path answers with; None where there is nothing. What is not JSON comes as bytes."""
    try:
        return _ask("GET", url, token, headers)
    except Refused as error:
        if error.status != 404:
            raise
        return None


def put(url, value, token=None, headers=None):
    """Writes a record and returns it. `headers={"If-Match": '"3"'}` writes only over version 3.

    Where the path is no record's, as for a table's rules, `value` is the whole body.
    """
    return _ask("PUT", url, token, headers, {"value": value} if "/key/" in url else value)


def patch(url, changes, token=None, headers=None):
    """Changes members of an object; None removes one."""
    return _ask("PATCH", url, token, headers, changes)


def post(url, body, token=None, headers=None):
    """Sends a whole body, such as many values to /TABLE/store?ttl=1h."""
    return _ask("POST", url, token, headers, body)


def delete(url, token=None, headers=None):
    """Deletes a record. /TABLE/keys?prefix=P deletes many, and returns {"deleted": n}."""
    return _ask("DELETE", url, token, headers)


def append(url, value, token=None, headers=None):
    """Appends an entry to the log at /TABLE/append/KEY, and returns {"offset": …}."""
    return _ask("POST", url, token, headers, {"value": value})


def publish(url, value, token=None, headers=None):
    """Sends a message that is not stored to the listeners of a key, at /TABLE/publish/KEY."""
    return _ask("POST", url, token, headers, {"value": value})


def _messages(request, token, silence):
    """The messages of a stream over all its connections, as (event, data, id).

    `request` returns the address and the header fields for each connection. Two events are our own:
    "open" for each connection, and "heartbeat".
    """
    tries = 0
    while True:
        retry = None
        started = time.monotonic()
        try:
            url, fields = request()
            with _open("GET", url, token, fields, timeout=silence) as stream:
                yield "open", {}, None
                message = {}
                for line in stream:
                    if not line.endswith(b"\n"):
                        break
                    name, colon, text = line[:-1].decode().partition(":")
                    if name:
                        message[name] = text[1:]
                    elif colon:
                        yield "heartbeat", {}, None
                    else:
                        tries = 0
                        retry = message.get("retry", retry)
                        event = message.get("event")
                        # The function returns the next token. Tokens of a few seconds are left to end, or
                        # each connection would begin with this warning.
                        if event == "expiring" and callable(token) and time.monotonic() - started > 5:
                            retry = "0"
                            break
                        yield event, json.loads(message.get("data") or "{}"), message.get("id")
                        message = {}
        except Refused as error:
            passing = error.status >= 500 or error.status in (408, 429)
            if not passing and not (error.status == 401 and callable(token)):
                raise
        except (OSError, HTTPException):
            pass
        if retry:
            time.sleep(int(retry) / 1000)
        else:
            # After a restart of the node not all come back in the same moment.
            time.sleep(random.random() * min(30, 2**tries))
            tries += 1


def follow(url, start="end", token=None, headers=None, silence=45, on_reset=None):
    """Yields each entry of the log at /TABLE/subscribe/KEY, once and in order, until the log is closed.

    `start` is "end", "start", the `offset` of an entry, or -N for the last N entries. If entries were
    dropped before they were read, it calls `on_reset` and goes on with the oldest that is kept.
    """
    place = str(start)

    def request():
        nonlocal place
        # The end moves, so a second connection must not begin there again.
        if place == "end" or place.startswith("-"):
            record = get(url.partition("?")[0].replace("/subscribe/", "/key/", 1) + "?from=" + place, token, headers)
            place = (record or {}).get("offset", "start")
        return f"{url}{'&' if '?' in url else '?'}from={place}", headers

    for control, said, _ in _messages(request, token, silence):
        event = control or said.get("event")
        if event == "Closed":
            return
        if event in ("Deleted", "Expired", "Evicted") or event == "reset" and "offset" in said:
            place = "start"
            if on_reset:
                on_reset()
        place = said.get("offset", place)
        if event == "Appended":
            yield said


def watch(url, token=None, headers=None, silence=45):
    """Yields the present state, then every change, for as long as it is asked.

    It connects again by itself, and then yields only what has changed meanwhile. `token` may be a
    function: it is called for each connection. After `silence` seconds without a heartbeat the
    connection counts as lost; a node gives one every 15 seconds.
    """
    known = {}
    offsets = {}
    doubted = set()  # what has to be seen again after a `reset`, or is gone
    last = None
    is_current = False

    def changed(change):
        name = (change["table"], change["key"])
        if change["event"] == "Published":
            return True
        if "offset" in change:
            before, offsets[name] = offsets.get(name, ""), max(offsets.get(name, ""), change["offset"] + change["event"])
            return offsets[name] != before
        doubted.discard(name)
        if change["event"] == "Updated":
            # A long hash, set or sorted set comes without its value: only its version and what was changed.
            record = change.get("value") or change
            stamp = (record["version"], record.get("timestamp"))
            if known.get(name) in (stamp, (stamp[0], None)):
                return False
            known[name] = stamp
        else:
            offsets.pop(name, None)
            if known.pop(name, None) is None:
                return False
        if is_current:
            change.pop("initial", None)
        return True

    def request():
        return url, dict(headers or {}, **({"Last-Event-ID": last} if last else {}))

    for control, said, event_id in _messages(request, token, silence):
        if control == "open" and not last or control == "reset" and "key" not in said:
            doubted.update(known)
        elif said and not control and changed(said):
            yield said
        last = event_id or last
        # An id, or a heartbeat, comes when the present state is complete.
        if control == "heartbeat" or event_id and not control:
            for table, key in list(doubted):
                change = {"event": "Deleted", "table": table, "key": key}
                if changed(change):
                    yield change
            is_current = True
