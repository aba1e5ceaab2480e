"""Needletail's client for Python: live updates, and records to read and write.

    from needletail import put, watch

    put("http://127.0.0.1:6660/flights/key/LH454", {"gate": "B44"}, token=token)
    for change in watch("http://127.0.0.1:6660/flights/subscribe"):
        print(change["key"], change.get("value"))

One file, nothing but the standard library, Python 3.8 or later. Copy it, or fetch it from any node:
curl -O http://127.0.0.1:6660/assets/needletail.py
"""
import json
import random
import time
from http.client import HTTPException
from urllib.error import HTTPError
from urllib.request import Request, urlopen

__all__ = ["Refused", "delete", "get", "patch", "post", "put", "watch"]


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
        return json.load(answer)


def get(url, token=None, headers=None):
    """The record, or whatever else the path answers with; None where there is nothing."""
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


def watch(url, token=None, headers=None, silence=45):
    """Yields the present state, then every change, for as long as it is asked.

    It connects again by itself, and then yields only what has changed meanwhile. `token` may be a
    function: it is called for each connection. After `silence` seconds without a heartbeat the
    connection counts as lost; a node gives one every 15 seconds.
    """
    known = {}
    doubted = set()  # what has to be seen again after a `reset`, or is gone
    last = None
    is_current = False
    tries = 0

    def changed(change):
        name = (change["table"], change["key"])
        doubted.discard(name)
        if change["event"] == "Updated":
            # A long hash, set or sorted set comes without its value: only its version and what was changed.
            record = change.get("value") or change
            stamp = (record["version"], record.get("timestamp"))
            if known.get(name) in (stamp, (stamp[0], None)):
                return False
            known[name] = stamp
        elif known.pop(name, None) is None:
            return False
        if is_current:
            change.pop("initial", None)
        return True

    while True:
        retry = None
        started = time.monotonic()
        try:
            fields = dict(headers or {}, **({"Last-Event-ID": last} if last else {}))
            with _open("GET", url, token, fields, timeout=silence) as stream:
                if not last:
                    doubted.update(known)
                message = {}
                for line in stream:
                    name, colon, text = line.decode().rstrip("\n").partition(": ")
                    if colon:
                        message[name] = text
                        continue
                    event, data = message.get("event"), message.get("data")
                    if not name:
                        tries = 0
                        retry = message.get("retry", retry)
                        if event == "reset":
                            doubted.update(known)
                        elif event == "expiring" and callable(token) and time.monotonic() - started > 5:
                            # The function returns the next one. Tokens of a few seconds are left to end, or
                            # each connection would begin with this warning.
                            retry = "0"
                            break
                        elif data and not event:
                            change = json.loads(data)
                            if changed(change):
                                yield change
                        last = message.get("id", last)
                    # An id, or a heartbeat, comes when the present state is complete.
                    if name or ("id" in message and not event):
                        for table, key in list(doubted):
                            change = {"event": "Deleted", "table": table, "key": key}
                            if changed(change):
                                yield change
                        is_current = True
                    if not name:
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
