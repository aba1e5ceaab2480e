"""An honest application that uses a node while a test attacks it. It fails the test if it is refused or misses something.

    with Node(binary(), folder, env=bystander.SETTINGS).wait_ready() as node, Bystander(node):
        attack(node)

It works in rounds, and each step waits for its reply. So a busy machine makes the rounds fewer, and fails none.
"""

import itertools
import threading
from contextlib import ExitStack, closing, contextmanager

from . import channels, until
from .http1 import Connection, Origin
from .receiver import Receiver
from .subscribers import SIGNING_KEY, Stream, make_token

#: The variables that the node needs.
SETTINGS = {"JWT_SECRET": SIGNING_KEY, **channels.APP}
PAUSE_S = 0.1
TOKEN_S = 86400
ROOM = "presence-bystander"
FILE = "/file/app:bystander-backend/report"
#: More than a connection's own buffers hold, so it needs client memory.
FILE_BYTES = 40_000
#: No text is used twice, so an old event never passes for a new one.
serial_numbers = itertools.count()


class Bystander:
    """A backend, a user, a member of a Pusher channel and a webhook's receiver, each at an address of its own.

    `tls` is a client's SSLContext.
    """

    #: Those that stay open between its rounds.
    STREAMS = 2

    def __init__(self, node, tls=None):
        self.backend, self.user, self.member = (Origin(node, f"127.9.0.{host}", tls) for host in (1, 2, 3))
        self.admin_token = make_token("bystander-admin", TOKEN_S, needletail="admin")
        topics = ["bystander/*", "files/app:bystander-backend/*"]
        self.backend_token = make_token("bystander-backend", TOKEN_S, needletail="backend", read=topics, write=topics)
        self.user_token = make_token("bystander", TOKEN_S, read=["bystander/*"])
        #: A test holds it to keep the bystander between two rounds.
        self.pause = threading.RLock()
        self.failure, self.rounds = None, 0

    def __enter__(self):
        with ExitStack() as stack:
            self._arrive(stack)
            self.check()
            is_over = threading.Event()
            thread = threading.Thread(target=self._repeat, args=[is_over], daemon=True)
            thread.start()
            stack.callback(thread.join)
            stack.callback(is_over.set)
            self.stack = stack.pop_all()
        return self

    def __exit__(self, _, error, __):
        with self.stack:
            if not error:
                self.check()
        if not error:
            self.raise_failure()
            with self._step("admin can't delete its webhook"):
                assert self.backend.request("DELETE", "/hooks/bystander", token=self.admin_token).status == 204
        elif self.failure and error is not self.failure:
            error.add_note(f"Besides, {self.failure}")

    @contextmanager
    def away(self):
        """For what rightly disturbs everybody: a restart, or the admin's FLUSHALL."""
        self.__exit__(None, None, None)
        yield
        self.__enter__()

    def check(self):
        """Makes a whole round now. It also fails if an earlier round has failed."""
        self._try_round()
        self.raise_failure()

    def raise_failure(self):
        if self.failure:
            raise self.failure

    def _repeat(self, is_over):
        while not is_over.wait(PAUSE_S):
            self._try_round()

    def _try_round(self):
        with self.pause:
            if self.failure:
                return
            try:
                self._round(f"text {next(serial_numbers)}.")
                self.rounds += 1
            except AssertionError as failure:
                self.failure = failure

    @contextmanager
    def _step(self, what):
        try:
            yield
        except Exception as error:
            raise AssertionError(
                f"the bystander's {what}, after {self.rounds} good rounds: {type(error).__name__}: {error}"
            ) from None

    def _arrive(self, stack):
        self.receiver = stack.enter_context(Receiver(host="127.9.0.4"))
        with self._step("admin can't prepare the node"), closing(Connection(self.backend)) as admin:
            admin.expect(200, "PUT", "/bystander", {"read": "granted", "write": "granted"}, self.admin_token)
            hook = {"topics": ["bystander/log"], "url": self.receiver.url + "/log"}
            admin.expect(201, "PUT", "/hooks/bystander", hook, self.admin_token)
        with self._step("user can't listen"):
            stream = Stream(self.user, "/bystander/subscribe/news", self.user_token)
            self.stream = stack.enter_context(closing(stream))
            until(
                lambda: self.backend.request("GET", "/bystander/subscribers/news", token=self.backend_token).json[
                    "count"
                ],
                "the stream is not counted",
            )
        with self._step("Pusher member can't join"):
            self.socket = stack.enter_context(closing(channels.Client(self.member)))
            self.socket.join(ROOM, "bystander")

    def _round(self, text):
        self._write(text)
        with self._step("user misses a message"):
            expect_event(self.stream, "Published", text)
        with self._step("user can't come back and listen"):
            with closing(Stream(self.user, "/bystander/subscribe/log?from=-1", self.user_token)) as stream:
                expect_event(stream, "Appended", text)
        with self._step("user can't read"), closing(Connection(self.user)) as user:
            assert user.expect(200, "GET", "/bystander/key/state", token=self.user_token).json["value"] == text
        with self._step("Pusher member misses an event"):
            assert self.socket.next() == ("news", ROOM, text)
            assert self.socket.drain_events() == []
        with self._step("webhook misses an entry"):
            posts = self.receiver.posts
            until(lambda: any(text.encode() in post.body for post in posts[:]), "it does not arrive", pause=0.01)
            posts.clear()

    def _write(self, text):
        token, content = self.backend_token, text.encode().ljust(FILE_BYTES)
        with self._step("backend is not served"), closing(Connection(self.backend)) as backend:
            backend.expect(201, "POST", "/bystander/append/log?keep=10", {"value": text}, token)
            backend.expect(201, "PUT", "/bystander/key/state", {"value": text}, token)
            backend.expect(202, "POST", "/bystander/publish/news", {"value": text}, token)
            backend.expect(201, "PUT", FILE, content, token)
            assert backend.expect(200, "GET", FILE, token=token).body == content
            channels.trigger(backend, ROOM, data=text)


def expect_event(stream, name, text):
    for event in stream.events():
        if event.get("event") != "following":
            if event.get("event") != name or text not in str(event):
                raise AssertionError(f"it got {event}, not {name} with {text!r}")
            return
    raise AssertionError("the node has ended the stream")
