#!/usr/bin/env python3
"""A backend with users of its own, who send each other notifications: backend.py [PORT] [NODE]

It signs tokens with the node's JWT_SECRET, and appends to inboxes. The node does the rest.
"""
import base64
import hmac
import json
import os
import pathlib
import secrets
import sys
import time
from http.cookies import SimpleCookie
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

HERE = pathlib.Path(__file__).resolve().parent
CLIENTS = HERE.parents[1] / "clients"
sys.path.insert(0, str(CLIENTS / "python"))
import needletail  # noqa: E402

PORT = int(sys.argv[1]) if len(sys.argv) > 1 else 8000
NODE = sys.argv[2] if len(sys.argv) > 2 else "http://127.0.0.1:6660"
SECRET = os.environ.get("JWT_SECRET") or sys.exit("Set JWT_SECRET to the secret that the node was started with.")

# These two stand for your database. A real one has hashes of the passwords.
PASSWORDS = {"alice": "wonderland", "bob": "builder"}
sessions = {}


def sign(user, **claims):
    """A JWT of one hour. Any JWT library does the same."""
    def encode(data):
        return base64.urlsafe_b64encode(data).rstrip(b"=").decode()
    claims = {"sub": user, "exp": int(time.time()) + 3600, **claims}
    text = ".".join(encode(json.dumps(part).encode()) for part in [{"alg": "HS256", "typ": "JWT"}, claims])
    return text + "." + encode(hmac.digest(SECRET.encode(), text.encode(), "sha256"))


def page_token(user):
    return sign(user, read=[f"inbox/{user}", f"read/{user}", "online/*"], write=[f"read/{user}", f"online/{user}"])


def send(sender, receiver, text):
    """One write reaches the open page, waits in the inbox, and is pushed if nobody sees it."""
    needletail.append(f"{NODE}/inbox/append/{receiver}?keep=1000", {"title": f"From {sender}", "body": text},
                      sign("backend", write=["inbox/*"]))


class Handler(BaseHTTPRequestHandler):
    def user(self):
        cookie = SimpleCookie(self.headers.get("Cookie", "")).get("session")
        return cookie and sessions.get(cookie.value)

    def do_GET(self):
        if self.path == "/":
            self.answer(200, (HERE / "index.html").read_text().replace("NODE_ADDRESS", NODE), "text/html")
        elif self.path == "/service-worker.js":
            self.answer(200, (CLIENTS / "javascript/service-worker.js").read_text(), "text/javascript")
        elif self.path == "/me":
            user = self.user()
            self.answer(200, json.dumps(user and {"name": user, "token": page_token(user), "users": list(PASSWORDS)}))
        else:
            self.answer(404, "{}")

    def do_POST(self):
        body = json.loads(self.rfile.read(min(int(self.headers.get("Content-Length", 0)), 10_000)))
        if self.path == "/login" and body["name"] in PASSWORDS and PASSWORDS[body["name"]] == body["password"]:
            session = secrets.token_urlsafe()
            sessions[session] = body["name"]
            self.answer(200, "{}", cookie=f"session={session}; HttpOnly; SameSite=Strict")
        elif self.path == "/send" and self.user() and body["to"] in PASSWORDS:
            send(self.user(), body["to"], body["text"])
            self.answer(200, "{}")
        else:
            self.answer(403, "{}")

    def answer(self, status, text, kind="application/json", cookie=None):
        self.send_response(status)
        self.send_header("Content-Type", kind)
        self.send_header("Cache-Control", "no-store")
        if cookie:
            self.send_header("Set-Cookie", cookie)
        self.end_headers()
        self.wfile.write(text.encode())


# In these tables a token opens the topics that it names, and nothing else.
for table in ["inbox", "read", "online"]:
    needletail.put(f"{NODE}/{table}", {"read": "granted", "write": "granted"}, sign("backend", needletail="admin"))
server = ThreadingHTTPServer(("127.0.0.1", PORT), Handler)
print(f"Open http://127.0.0.1:{PORT} as alice (wonderland), and in a private window as bob (builder).", flush=True)
server.serve_forever()
