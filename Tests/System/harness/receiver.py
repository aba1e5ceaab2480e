"""An HTTP server that takes webhooks and pushes, and remembers them."""

import http.server
import json
import socketserver
import ssl
import threading
import time
from dataclasses import dataclass

from . import until

#: The browser's keys in the example of RFC 8291.
PUSH_KEYS = {
    "p256dh": "BCVxsr7N_eNgVRqvHtD0zTZsEc6-VV-JvLexhqUzORcxaOzi6-AYWXvTBHm4bjyPjs7Vd8pZGH6SRpkNtoIAiw4",
    "auth": "BTBZMqHH6r4Tts7J_aSIgg",
}


@dataclass
class Post:
    path: str
    headers: dict
    body: bytes
    at: float
    status: int = 0
    #: The sender's port, which tells its connections apart.
    port: int = 0

    @property
    def json(self):
        return json.loads(self.body)


class Receiver(http.server.ThreadingHTTPServer):
    """`replies[path]` is a status, or a function of the post that gives a status, header fields and perhaps a body. The default is 204."""

    request_queue_size = 1024

    def __init__(self, certificate=None, key=None, host="127.0.0.1"):
        super().__init__((host, 0), Handler)
        if certificate:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(certificate, key)
            self.socket = context.wrap_socket(self.socket, server_side=True)
        self.port = self.server_address[1]
        self.url = f"http{'s' * bool(certificate)}://{host}:{self.port}"
        self.posts, self.replies, self.ended = [], {}, threading.Event()
        threading.Thread(target=self.serve_forever, args=[0.05], daemon=True).start()

    def server_bind(self):
        """HTTPServer would ask DNS for the name of the address."""
        socketserver.TCPServer.server_bind(self)

    @staticmethod
    def hang_up(_):
        raise ConnectionError

    def never(self, _):
        self.ended.wait()
        return 500, {}

    def at(self, path, accepted=False):
        return [post for post in self.posts[:] if post.path == path and (not accepted or 200 <= post.status < 300)]

    def wait(self, path, count, accepted=False):
        until(lambda: len(self.at(path, accepted)) >= count, f"{path} does not get {count} posts", pause=0.01)
        return self.at(path, accepted)

    def handle_error(self, *_):
        """A killed node leaves broken connections."""

    def __exit__(self, *_):
        self.ended.set()
        self.shutdown()
        self.server_close()


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self):
        count = int(self.headers["Content-Length"])
        if len(body := self.rfile.read(count)) < count:
            return
        post = Post(self.path, {name.lower(): value for name, value in self.headers.items()}, body, time.time())
        post.port = self.client_address[1]
        self.server.posts.append(post)
        rule = self.server.replies.get(self.path, 204)
        post.status, fields, *reply = rule(post) if callable(rule) else (rule, {})
        reply = b"".join(reply)
        self.send_response(post.status)
        for name, value in {"Content-Length": str(len(reply)), **fields}.items():
            self.send_header(name, value)
        self.end_headers()
        if reply:
            self.wfile.write(reply)

    def log_message(self, *_):
        pass
