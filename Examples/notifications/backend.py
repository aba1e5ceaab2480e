#!/usr/bin/env python3
"""A backend with users of its own, who send each other notifications: backend.py [PORT] [NODE]

It signs tokens with the node's JWT_SECRET, writes the inboxes, and revokes at sign-out. The node does the rest.
Needs `pip install httpx`.
"""

import json
import os
import pathlib
import secrets
import sys
import threading
from collections import namedtuple
from http.cookies import SimpleCookie
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx

HERE = pathlib.Path(__file__).resolve().parent
CLIENTS = HERE.parents[1] / "clients"
sys.path.insert(0, str(CLIENTS / "python"))
from needletail import Client, Refused, sign_token  # noqa: E402

PORT = int(sys.argv[1]) if len(sys.argv) > 1 else 8000
NODE = sys.argv[2] if len(sys.argv) > 2 else "http://127.0.0.1:6660"
SECRET = os.environ.get("JWT_SECRET") or sys.exit("Set JWT_SECRET to the secret that the node was started with.")

# These limits bound each inbox. Ids and states need a `keep` of at most 1,000.
RETENTION = {"keep": 100, "keep_for": "30d", "ttl": "30d"}
TEXT_LENGTH_MAX = 500

User = namedtuple("User", "id name password is_staff")
# Pages can read `sid` in their tokens, so it is not the cookie.
Session = namedtuple("Session", "user sid")

# These stand for your database. A real one has hashes of the passwords.
ALICE, BOB = User("1", "alice", "wonderland", False), User("2", "bob", "builder", True)
USERS = {user.id: user for user in [ALICE, BOB, User("3", "carol", "singer", False), User("4", "dave", "diver", False)]}
POST = {"id": "9", "author": ALICE.id, "text": "Our new office has a roof garden."}
likers, likers_lock = set(), threading.Lock()
sessions = {}

# The node does not count a backend as one user: it has no quota and no rate limit.
backend = Client(NODE, lambda: sign_token(SECRET, "backend", role="backend", write=["inbox/*"]))


def describe(session):
    me = session.user
    # The topic has the user's id, because a name could change hands, or end in `*`.
    # `mark` changes only states. With `write`, a page could forge entries.
    token = sign_token(SECRET, me.id, sid=session.sid, read=[f"inbox/{me.id}"], mark=[f"inbox/{me.id}"])
    names = {user.id: user.name for user in USERS.values()}
    return {"id": me.id, "isStaff": me.is_staff, "token": token, "names": names, "post": POST, "likes": me in likers}


def notification(title, text, **fields):
    """The bell and a push both show `title` and `body`. A click on either follows the field `navigate`."""
    return {"title": title, "body": str(text)[:TEXT_LENGTH_MAX], **fields}


def send(sender, receiver, text):
    """One write reaches the open page, waits in the inbox, and is pushed if nobody sees it."""
    backend.append("inbox", receiver.id, notification(f"From {sender.name}", text), **RETENTION)


def send_to_everybody(text):
    """Returns the inboxes that did not take it, each with the reason."""
    return backend.append_many("inbox", USERS.keys(), notification("To everybody", text), **RETENTION)["errors"]


def like(user, is_liked):
    """All likes of a post share one entry. A new like makes it unread again, and a lost like does not."""
    entry_id = f"likes/{POST['id']}"
    # Without the lock, an older count could arrive last. In a database, lock the post's row.
    with likers_lock:
        is_news = is_liked and user not in likers
        if is_liked:
            likers.add(user)
        else:
            likers.discard(user)
        if likers:
            who = f"{len(likers)} people" if len(likers) > 1 else next(iter(likers)).name
            entry = notification(f"{who} liked your post", POST["text"], navigate="/#like")
            backend.append("inbox", POST["author"], entry, id=entry_id, quiet=not is_news, **RETENTION)
        else:
            backend.withdraw("inbox", POST["author"], entry_id)


def sign_out(cookie):
    """Ends one browser's tokens, stream and pushes. The session goes first, or a page could get a new token meanwhile."""
    if session := sessions.pop(cookie, None):
        try:
            backend.revoke(session.user.id, sid=session.sid)
        except (Refused, httpx.TransportError):
            sessions[cookie] = session  # so that the user can try again
            raise


class Handler(BaseHTTPRequestHandler):
    def cookie(self):
        cookie = SimpleCookie(self.headers.get("Cookie", "")).get("session")
        return cookie and cookie.value

    def do_GET(self):
        if self.path == "/":
            self.send_reply(200, (HERE / "index.html").read_text().replace("NODE_ADDRESS", NODE), "text/html")
        elif self.path == "/style.css":
            self.send_reply(200, (HERE / "style.css").read_text(), "text/css")
        elif self.path == "/service-worker.js":
            self.send_reply(200, (CLIENTS / "javascript/service-worker.js").read_text(), "text/javascript")
        elif self.path == "/me":
            session = sessions.get(self.cookie())
            self.send_reply(200, json.dumps(session and describe(session)))
        else:
            self.send_reply(404, "{}")

    def do_POST(self):
        body = json.loads(self.rfile.read(min(int(self.headers.get("Content-Length", 0)), 10_000)))
        try:
            self.post(body, sessions.get(self.cookie()))
        except (Refused, httpx.TransportError) as error:
            self.log_error("the node: %r", error)
            self.send_reply(502, "{}")

    def post(self, body, session):
        user = next(
            (user for user in USERS.values() if (user.name, user.password) == (body.get("name"), body.get("password"))),
            None,
        )
        if self.path == "/login" and user:
            sign_out(self.cookie())
            cookie = secrets.token_urlsafe()
            sessions[cookie] = Session(user, secrets.token_urlsafe(12))
            self.send_reply(200, "{}", cookie=f"session={cookie}; HttpOnly; SameSite=Strict")
        elif self.path == "/logout":
            sign_out(self.cookie())
            self.send_reply(200, "{}", cookie="session=; Max-Age=0")
        elif self.path == "/send" and session and body["to"] in USERS:
            send(session.user, USERS[body["to"]], body["text"])
            self.send_reply(200, "{}")
        elif self.path == "/send" and session and body["to"] == "everybody" and session.user.is_staff:
            if errors := send_to_everybody(body["text"]):
                self.log_error("not delivered: %r", errors)
            self.send_reply(502 if errors else 200, "{}")
        elif self.path == "/like" and session and session.user.id != POST["author"]:
            like(session.user, body["isLiked"])
            self.send_reply(200, "{}")
        else:
            self.send_reply(403, "{}")

    def send_reply(self, status, text, kind="application/json", cookie=None):
        self.send_response(status)
        self.send_header("Content-Type", kind)
        self.send_header("Cache-Control", "no-store")
        if cookie:
            self.send_header("Set-Cookie", cookie)
        self.end_headers()
        self.wfile.write(text.encode())


# In this table a token opens the topics that it names, and nothing else.
with Client(NODE, sign_token(SECRET, "setup", role="admin", seconds=60)) as admin:
    admin.set_rules("inbox", read="granted", write="granted")
server = ThreadingHTTPServer(("127.0.0.1", PORT), Handler)
print(f"Open http://127.0.0.1:{PORT} as alice (wonderland), and in a private window as bob (builder).", flush=True)
server.serve_forever()
