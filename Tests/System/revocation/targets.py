"""What a request reads or changes. Each attempt gets a target of its own, whose name replaces KEY."""

import time
from types import SimpleNamespace

from harness import channels
from harness.http1 import Connection
from harness.receiver import PUSH_KEYS
from harness.scarcity import request_with_retries
from harness.subscribers import Stream, make_token
from revocation.protocols import HTTP, RESP
from revocation.users import call

#: The value of each write that follows the revocation.
LATER = "written later"


def push_hook(name):
    """The body that creates a push hook. Each has its own endpoint, or it would replace the others."""
    return {"topics": ["quiet/topic"], "push": {"endpoint": f"https://push.example/{name}", "keys": PUSH_KEYS}}


class Target:
    #: The table in which a script can lock it.
    table = "notes"
    #: The request that writes LATER to it.
    later_write = None
    #: What the user needs for it: see `User.has`.
    needs = "token"
    #: The path at which its state is read.
    path = None

    def __init__(self, node, admin, user, key):
        self.node, self.admin, self.user, self.key = node, admin, user, key
        #: The placeholders of requests, and what replaces them.
        self.names = {"KEY": key, "FOLDER": user.folder}
        self.locked_key = key
        self.writer = admin

    def create(self, value):
        """Runs before anything waits."""

    def state(self):
        """Whatever a request could have changed."""
        return self.read(self.path, self.admin.token)

    def close(self):
        pass

    def call(self, line, body=None, token=None):
        request = HTTP(line)
        return call(self.node, token or self.admin.token, request.method, request.filled_path(self.names), body)

    def read(self, path, token):
        reply = request_with_retries(self.node, "GET", HTTP("GET " + path).filled_path(self.names), None, token)
        assert reply.status in (200, 404), f"GET {path} was answered {reply}"
        return reply.status, reply.body


class Nothing(Target):
    """For a request that shows the node's own state."""


class NewRecord(Target):
    path = "/notes/key/KEY"


class Record(NewRecord):
    later_write = HTTP("PUT /notes/key/KEY", {"value": LATER})

    def create(self, value):
        self.call("PUT " + self.path, {"value": {"text": value}})


class DefaultRecord(Record):
    table, path = "default", "/key/KEY"
    later_write = HTTP("PUT /key/KEY", {"value": LATER})


class PrivateRecord(Target):
    table, needs = None, "space"
    later_write = HTTP("PUT /v1/kv/KEY", LATER)

    def create(self, value):
        self.writer = SimpleNamespace(token=self.user.spare)
        self.call("PUT /v1/kv/KEY", value, self.user.spare)

    def state(self):
        return self.read("/v1/kv/KEY", self.user.spare)


class NewLog(Target):
    table, path = "inbox", "/inbox/entries/KEY"


class Log(NewLog):
    later_write = HTTP("POST /inbox/append/KEY", {"value": LATER})

    def create(self, value):
        self.names["OFFSET"] = self.call("POST /inbox/append/KEY?keep=1000", {"value": value}).json["offset"]


class Fork(Log):
    """The log KEY exists, and its fork does not."""

    path = "/inbox/entries/KEY-fork"


class List(Target):
    later_write = RESP(["RPUSH", "KEY", LATER])


class Channel(Target):
    later_write = RESP(["PUBLISH", "KEY", LATER])


class Listener(Target):
    """A subscriber. Its state is the number of messages that it has got from others."""

    def create(self, value):
        self.stream = Stream(self.node, HTTP("GET /notes/subscribe/KEY").filled_path(self.names), self.admin.token)
        self.count = 0

    def state(self):
        self.call("POST /notes/publish/KEY", {"value": "end of count"})
        while "end of count" not in self.stream.message()[1]:
            self.count += 1
        return self.count

    def close(self):
        self.stream.close()


class PusherChannel(Target):
    """Its state is the channels with this name that have subscribers."""

    needs = "pusher"

    def state(self):
        return [name for name in channels.call(self.node, "channels").json["channels"] if name.endswith(self.key)]


class File(Target):
    table, path = "files", "/file/FOLDER/KEY"

    def create(self, value):
        self.locked_key = f"{self.user.folder}/{self.key}"
        self.call("PUT " + self.path, b"the content of a file")


class NewFolder(Target):
    table, path = "files", "/files/key/FOLDER/KEY/"

    def create(self, value):
        self.locked_key = f"{self.user.folder}/{self.key}/"


class NewHook(Target):
    def state(self):
        return self.read("/hooks/KEY", self.user.new_token())[0]


class Hook(NewHook):
    """A revocation of a token or of all logins deletes the user's hooks, so only the admin's stays as it is."""

    needs = "admin"

    def create(self, value):
        self.call("PUT /hooks/KEY", push_hook(self.key))
        hooks = self.call("GET /admin/hooks?limit=1000").json["hooks"]
        self.names["HOOK"] = next(hook["id"] for hook in hooks if hook["name"] == self.key)


class NewAPIKey(Target):
    needs = "login"

    def state(self):
        keys = self.call("GET /apikeys", token=self.user.new_token()).json["api_keys"]
        return [key["id"] for key in keys if key["name"] == self.key]


class APIKey(NewAPIKey):
    def create(self, value):
        self.names["APIID"] = self.call("POST /apikeys", {"name": self.key}, self.user.token).json["id"]


class Secret(Target):
    """The user's own. Its state is whether the secret KEY-secret logs in."""

    needs = "login"

    def state(self):
        return self.node.request("POST", f"/auth/{self.user.name}", {"secret": self.key + "-secret"}).status == 200


class Rules(Target):
    needs = "admin"

    def create(self, value):
        self.call("PUT /KEY", {"read": "admin"})

    def state(self):
        return self.read("/KEY", self.admin.token)


class NewAccount(Target):
    needs = "admin"

    def state(self):
        return [user for user in self.call("GET /admin/users").json["users"] if user["name"] == self.key]


class Account(NewAccount):
    def create(self, value):
        self.call("POST /auth/KEY", {"secret": "a long secret"})


class OtherToken(Target):
    """The token of the application's user KEY."""

    needs = "admin"

    def create(self, value):
        self.token = make_token(self.key, iat=int(time.time()))

    def state(self):
        return self.node.request("GET", "/hooks", None, self.token).status


class OtherConnection(Target):
    needs = "admin"

    def create(self, value):
        self.connection = Connection(self.node)
        self.names["ADDRESS"] = "{}:{}".format(*self.connection.socket.getsockname())

    def state(self):
        try:
            return self.connection.request("GET", "/health").status
        except ConnectionError:
            return "closed"

    def close(self):
        self.connection.close()
