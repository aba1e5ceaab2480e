"""The kinds of credential, and how each is revoked."""

import itertools
import time

from harness import channels
from harness.members import ADMIN
from harness.scarcity import request_with_retries
from harness.subscribers import make_token

serials = itertools.count(1)


def call(node, token, method, path, body=None):
    """A request that must succeed. It is repeated while it gets 503, as during an election."""
    reply = request_with_retries(node, method, path, body, token)
    assert reply.status < 300, f"{method} {path} was answered {reply}"
    return reply


class Admin:
    """Prepares and inspects the records, and is never revoked. Its tables are open to all users."""

    name, secret = "admin", ADMIN

    def __init__(self, node):
        self.token = call(node, None, "POST", "/auth/admin", {"secret": ADMIN}).json["token"]
        for table in "notes", "inbox", "default":
            call(node, self.token, "PUT", "/" + table, {"read": "authenticated", "write": "authenticated"})


class User:
    """`token` is the credential that `revoke` ends."""

    #: What a row may need. With "space", `spare` is a credential that still writes to the user's private space.
    has = ()

    def __init__(self, node, admin):
        self.node, self.admin = node, admin
        self.name = self.folder = f"user{next(serials)}"
        self.secret = "a long secret"
        self.token = self.sign_in()

    def sign_in(self):
        return self.log_in()

    def log_in(self):
        """Creates the account the first time."""
        return call(self.node, self.admin.token, "POST", f"/auth/{self.name}", {"secret": self.secret}).json["token"]

    def revoke(self):
        raise NotImplementedError

    def new_token(self):
        """A credential that works, also after the revocation. With it a test inspects what only the user can see."""
        return self.log_in()


class RevokedToken(User):
    has = ("token",)

    def sign_in(self):
        self.folder = "app:" + self.name
        return make_token(self.name, iat=int(time.time()))

    def revoke(self):
        call(self.node, self.admin.token, "POST", "/token/revoke", {"sub": self.name})

    def new_token(self):
        return self.sign_in()


class Logout(User):
    has = ("token", "login", "space")

    def sign_in(self):
        token = self.log_in()
        self.spare = call(self.node, token, "POST", "/apikeys", {"name": "spare"}).json["key"]
        return token

    def revoke(self):
        call(self.node, self.token, "POST", "/logout")


class Ban(User):
    has = ("token", "password", "login")

    def revoke(self):
        call(self.node, self.admin.token, "PATCH", f"/admin/users/{self.name}", {"is_active": False})

    def new_token(self):
        call(self.node, self.admin.token, "PATCH", f"/admin/users/{self.name}", {"is_active": True})
        return self.log_in()


class DeletedKey(User):
    has = ("token", "key", "space")
    scopes = ["read", "write"]

    def sign_in(self):
        self.login = self.log_in()
        self.spare = self.create_key()["key"]
        self.key = self.create_key()
        return self.key["key"]

    def create_key(self):
        return call(self.node, self.login, "POST", "/apikeys", {"name": self.name, "scopes": self.scopes}).json

    def revoke(self):
        call(self.node, self.login, "DELETE", f"/apikeys/{self.key['id']}")


class DeletedAdminKey(DeletedKey):
    has = ("token", "admin")
    scopes = ["read", "write", "admin"]

    def log_in(self):
        return self.admin.token


class TerminatedPusherUser(User):
    """Pusher's clients have no token. The application ends their connections instead."""

    has = ("pusher",)

    def sign_in(self):
        return None

    new_token = sign_in

    def revoke(self):
        assert channels.call(self.node, f"users/{self.name}/terminate_connections", {}).status == 200
