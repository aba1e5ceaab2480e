#!/usr/bin/env python3
"""A shop's backend, which signs customers in and gives their pages tokens: backend.py [PORT] [NODE]

The orders don't pass through here: they go from PostgreSQL to the node, and from there to the page.
Needs `pip install httpx`. The guide is docs/guides/push-from-postgresql.md.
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
from urllib.parse import parse_qsl

HERE = pathlib.Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parents[1] / "clients/python"))
from needletail import Client, sign_token  # noqa: E402

PORT = int(sys.argv[1]) if len(sys.argv) > 1 else 8000
NODE = sys.argv[2] if len(sys.argv) > 2 else "http://127.0.0.1:6660"
#: Set it if browsers reach the node at another address than this backend does.
PUBLIC_NODE = os.environ.get("PUBLIC_NODE", NODE)
SECRET = os.environ.get("JWT_SECRET")
if not SECRET:
    sys.exit("Set JWT_SECRET to the secret that the node was started with.")

FILES = {
    "/": ("index.html", "text/html"),
    "/help": ("help.html", "text/html"),
    "/style.css": ("style.css", "text/css"),
    # The node has this file too, but a page must also load while the node is down.
    "/needletail.js": ("../../clients/javascript/needletail.js", "text/javascript"),
}
TOKEN_SECONDS = 3600
FORM_BYTES_MAX = 10_000

Customer = namedtuple("Customer", "id name password")
# Pages can read `sid` in their tokens, so it is not the cookie.
Session = namedtuple("Session", "customer sid")

# These two stand for the sign-in that your app has. A real one has hashes of the passwords.
CUSTOMERS = {"alice": Customer(1, "alice", "wonderland"), "bob": Customer(2, "bob", "builder")}
sessions = {}

# It only revokes tokens, and for that a backend needs the right to write something.
# While the node is down, it keeps trying until those tokens have expired.
node = Client(NODE, lambda: sign_token(SECRET, "shop", role="backend", write=["orders/*"]), retry_for=TOKEN_SECONDS)


def page_token(session):
    """The topic has the customer's id. A name could change hands, or contain a `/`."""
    customer = session.customer
    topics = [f"orders/{customer.id}/*", f"inbox/{customer.id}"]
    return sign_token(SECRET, customer.id, sid=session.sid, read=topics, write=[], seconds=TOKEN_SECONDS)


def sign_out(cookie):
    """Ends one browser's tokens and streams. The session goes first, or a page could get a new token meanwhile."""
    session = sessions.pop(cookie, None)
    if not session:
        return
    # The customer does not wait for the node. A real app uses its job queue, which outlasts a restart.
    threading.Thread(target=lambda: node.revoke(session.customer.id, sid=session.sid), daemon=True).start()


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path in FILES:
            name, kind = FILES[self.path]
            self.send_reply(200, (HERE / name).read_text().replace("NODE_ADDRESS", PUBLIC_NODE), kind)
        elif self.path == "/me":
            self.send_reply(200, json.dumps(self.me()), "application/json", cache="no-store")
        else:
            self.send_reply(404, "There is no such page.")

    def do_POST(self):
        if self.path == "/login":
            self.sign_in()
        elif self.path == "/logout":
            sign_out(self.cookie())
            self.send_reply(200, "", cookie="session=; Max-Age=0")
        else:
            self.send_reply(404, "There is no such page.")

    def me(self):
        session = sessions.get(self.cookie())
        if not session:
            return None
        return {"id": session.customer.id, "name": session.customer.name, "token": page_token(session)}

    def sign_in(self):
        length = min(int(self.headers.get("Content-Length", 0)), FORM_BYTES_MAX)
        form = dict(parse_qsl(self.rfile.read(length).decode()))
        customer = CUSTOMERS.get(form.get("user"))
        if not customer or customer.password != form.get("password"):
            self.send_reply(403, "The name or the password is wrong.")
            return
        sign_out(self.cookie())
        cookie = secrets.token_urlsafe()
        sessions[cookie] = Session(customer, secrets.token_urlsafe(12))
        self.send_reply(200, "", cookie=f"session={cookie}; HttpOnly; SameSite=Strict")

    def cookie(self):
        cookie = SimpleCookie(self.headers.get("Cookie", "")).get("session")
        return cookie.value if cookie else None

    def send_reply(self, status, text, kind="text/plain", cache="no-cache", cookie=None):
        self.send_response(status)
        self.send_header("Content-Type", kind)
        self.send_header("Cache-Control", cache)
        if cookie:
            self.send_header("Set-Cookie", cookie)
        self.end_headers()
        self.wfile.write(text.encode())

    def log_request(self, *_):
        """Only errors are printed."""


server = ThreadingHTTPServer(("127.0.0.1", PORT), Handler)
print(f"Open http://127.0.0.1:{PORT} as alice (wonderland), and in a private window as bob (builder).", flush=True)
server.serve_forever()
