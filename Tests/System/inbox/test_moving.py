"""The move of docs/guides/import.md: Examples/import/export.py against stand-ins for Knock and Novu, and the import."""

import json
import os
import subprocess
import sys
import threading
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from urllib.parse import parse_qsl, unquote, urlsplit

import pytest

from harness import TOP
from harness.node import binary
from harness.receiver import Receiver
from needletail import Client

from .sites import BACKEND, ROOT, SECRETS

API_KEY, FEED_ID = "a-secret-key", "a-feed"
PAGE_ITEMS = 2
START = datetime.now(UTC).replace(microsecond=123_000) - timedelta(days=10)
ALICE, BOB = "17", "team/bob"


class Service(HTTPServer):
    """It refuses its first request with 429, and lists each user's notifications newest first."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.items = {ALICE: [], BOB: []}
        #: By user, the entries that the node should have after the move.
        self.expected = {ALICE: [], BOB: []}
        self.has_limited = False
        threading.Thread(target=self.serve_forever, args=[0.05], daemon=True).start()

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def send(self, user_id, state):
        number = sum(map(len, self.items.values()))
        time = START + timedelta(hours=number)
        self.items[user_id].insert(0, self.item(f"n{number}", state, time.replace(tzinfo=None)))
        self.expected[user_id].insert(0, (f"n{number}", state, time, "Q&A has a comment", "/posts/9"))

    def answer(self, path, query, authorization):
        if authorization != self.authorization:
            return 401, {}
        if not self.has_limited:
            self.has_limited = True
            return 429, {}
        for user_id, items in self.items.items():
            if [unquote(part) for part in path.split("/")[1:]] == self.route(user_id):
                items = [item for item in items if self.is_listed(item, query)]
                first = [item["id"] for item in items].index(query["after"]) + 1 if "after" in query else 0
                return 200, self.page(items[first : first + PAGE_ITEMS], first + PAGE_ITEMS < len(items))
        return 404, {}


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        url = urlsplit(self.path)
        status, body = self.server.answer(url.path, dict(parse_qsl(url.query)), self.headers["Authorization"])
        self.send_response(status)
        self.send_header("Retry-After", "0")
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def log_message(self, *_):
        pass


class Knock(Service):
    name, authorization = "knock", f"Bearer {API_KEY}"

    def route(self, user_id):
        return ["v1", "users", user_id, "feeds", FEED_ID]

    def item(self, item_id, state, time):
        stamp = time.isoformat(timespec="microseconds") + "Z"
        return {
            "id": item_id,
            "blocks": [
                {"name": "body", "type": "markdown", "rendered": "<p><strong>Q&amp;A</strong> has a comment</p>"},
                {"name": "action_url", "type": "text", "rendered": "/posts/9"},
                {"name": "actions", "type": "button_set", "buttons": []},
            ],
            "inserted_at": stamp,
            "seen_at": stamp,
            "read_at": None if state == "unread" else stamp,
            "archived_at": stamp if state == "archived" else None,
        }

    def is_listed(self, item, query):
        return not item["archived_at"] or query.get("archived") == "include"

    def page(self, items, has_more):
        return {"entries": items, "page_info": {"after": items[-1]["id"] if has_more else None}}


class Novu(Service):
    name, authorization = "novu", f"ApiKey {API_KEY}"

    def route(self, user_id):
        return ["v2", "subscribers", user_id, "notifications"]

    def item(self, item_id, state, time):
        return {
            "id": item_id,
            "subject": "Q&A has a comment",
            "body": "Is this still open?",
            "redirect": {"url": "/posts/9"},
            "createdAt": time.isoformat(timespec="milliseconds") + "Z",
            "isSeen": True,
            "isRead": state != "unread",
            "isArchived": state == "archived",
        }

    def is_listed(self, item, query):
        return True

    def page(self, items, has_more):
        return {"data": items, "hasMore": has_more}


@pytest.fixture(params=[Knock, Novu])
def service(request):
    with request.param() as started:
        yield started


def export(service, *user_ids):
    settings = {"API_URL": f"http://127.0.0.1:{service.server_port}", "API_KEY": API_KEY, "KNOCK_FEED_ID": FEED_ID}
    command = [sys.executable, TOP + "/Examples/import/export.py", service.name]
    return subprocess.run(command, input="\n".join(user_ids), env=os.environ | settings, capture_output=True, text=True)


def test_a_move_keeps_times_ids_and_states_and_sends_only_new_notifications(site, service, home):
    def export_and_import(*user_ids):
        exported = export(service, *user_ids)
        assert exported.returncode == 0, exported.stderr
        file = Path(home, "notifications.jsonl")
        file.write_text(exported.stdout)
        subprocess.run([binary(), "import", "--table", "inbox", file, url], env=os.environ | SECRETS, check=True)

    def inbox(user_id):
        return [
            (entry["id"], entry["state"], entry["time"], entry["value"]["title"], entry["value"]["navigate"])
            for entry in backend.entries("inbox", user_id)["entries"]
        ]

    url = f"http://127.0.0.1:{site.node.port}"
    backend, receiver = site.enter_context(Client(url, BACKEND)), site.enter_context(Receiver())
    site.request(200, "PUT", "/inbox", {"keep": 50, "keep_for": "30d"}, ROOT)
    site.request(201, "PUT", "/hooks/emails", {"topics": ["inbox/*"], "url": receiver.url + "/emails"}, ROOT)
    for state in "archived", "read", "unread", "read", "unread":
        service.send(ALICE, state)
    service.send(BOB, "unread")
    export_and_import(ALICE, BOB)
    # The second import adds her newer entry. It leaves the one that she has read meanwhile as it is.
    newest = service.items[ALICE][0]
    service.items[ALICE][0] = newest | {"isRead": True, "read_at": START.isoformat()}
    service.send(ALICE, "unread")
    export_and_import(ALICE)
    assert {user_id: inbox(user_id) for user_id in (ALICE, BOB)} == service.expected

    # A key's entries arrive in order, so an imported one would come first.
    backend.append_many("inbox", [ALICE, BOB], "new")
    assert [post.json["value"] for post in receiver.wait("/emails", 2)] == ["new", "new"]


def test_an_export_fails_if_it_can_not_read_a_user(service):
    service.send(ALICE, "unread")
    exported = export(service, ALICE, "unknown")
    assert (exported.returncode, len(exported.stdout.splitlines())) == (1, 1)
    assert "incomplete" in exported.stderr and "404" in exported.stderr
