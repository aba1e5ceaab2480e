"""Each kind of request, with its effect.

Every request waits for its own last byte. Those of HTTP/1.1 and Redis also wait behind an earlier request of their
connection. The words after a request name what else it can wait for: see `waits`.
"""

from dataclasses import dataclass, replace

from harness.subscribers import UPGRADE
from revocation import targets as the
from revocation.protocols import FTP, HTTP, HTTP2, RESP, Pusher, Request, WebSocket
from revocation.targets import LATER, push_hook

LOCK, MEMORY, HASH, MAJORITY, LEASE = "lock", "memory", "hash", "majority", "lease"


@dataclass(frozen=True)
class Row:
    request: Request
    target: type
    waits: tuple
    #: The text that the reply must not show. Without it, the target must not change.
    shows: str = None
    #: What the user needs, beyond what the protocol and the target need.
    needs: str = "token"

    def suits(self, user):
        needs = {self.request.needs, self.target.needs, self.needs}
        return self.request.needs in user.has and needs - {"token"} <= set(user.has)


def changes(target, request, *waits, **more):
    return Row(request, target, waits, **more)


def reads(target, request, *waits, shows=LATER, **more):
    return Row(request, target, waits, shows, **more)


def tells(shows, line, body=None, needs="token"):
    """The reply has the node's own state, to which a test can't write."""
    return reads(the.Nothing, HTTP(line, body), shows=shows, needs=needs)


MINE = {"value": "mine"}
#: A batch has 512 keys in flight. So it submits the last of these only after a wait.
LONG_BATCH = [f"KEY-{number}" for number in range(600)] + ["KEY"]
SEEN = {"seen": "quiet/topic", "offset": "0000000000000001_0000000000000000"}
NEW_SECRET = {"secret": "a long secret", "new_secret": "KEY-secret"}
NEW_ACCOUNT = {"email": "KEY@example.org", "username": "KEY", "password": "a long secret"}

# fmt: off
#: The rows of each route in openapi.json.
ROUTES = {
    # Records
    "PUT /{table}/key/{key}": [changes(the.Record, HTTP("PUT /notes/key/KEY", MINE), LOCK, MAJORITY)],
    "GET /{table}/key/{key}": [reads(the.Record, HTTP("GET /notes/key/KEY"), LOCK, MEMORY, MAJORITY)],
    "PATCH /{table}/key/{key}": [changes(the.Record, HTTP("PATCH /notes/key/KEY", {"a": 1}), LOCK, MEMORY, MAJORITY)],
    "DELETE /{table}/key/{key}": [changes(the.Record, HTTP("DELETE /notes/key/KEY"), LOCK, MAJORITY)],
    "PUT /key/{key}": [changes(the.DefaultRecord, HTTP("PUT /key/KEY", MINE), LOCK)],
    "GET /key/{key}": [reads(the.DefaultRecord, HTTP("GET /key/KEY"), LOCK, MEMORY)],
    "PATCH /key/{key}": [changes(the.DefaultRecord, HTTP("PATCH /key/KEY", {"a": 1}), LOCK, MEMORY, LEASE)],
    "DELETE /key/{key}": [changes(the.DefaultRecord, HTTP("DELETE /key/KEY"), LOCK)],
    "POST /": [changes(the.DefaultRecord, HTTP("POST /", {"KEY": "mine"}), LOCK)],
    "POST /{table}/store": [changes(the.Record, HTTP("POST /notes/store", {"KEY": "mine"}), LOCK, MAJORITY)],
    "GET /{table}/store": [reads(the.Record, HTTP("GET /notes/store?prefix=KEY"), MEMORY, MAJORITY)],
    "GET /{table}/keys": [reads(the.Record, HTTP("GET /notes/keys?prefix=KEY"), MAJORITY, shows="KEY")],
    "POST /{table}/keys": [reads(the.Record, HTTP("POST /notes/keys", ["KEY"]), LOCK, MEMORY, MAJORITY)],
    "DELETE /{table}/keys": [changes(the.Record, HTTP("DELETE /notes/keys?prefix=KEY"), LOCK)],
    "GET /{table}/count": [reads(the.Record, HTTP("GET /notes/count?prefix=KEY"), MAJORITY, shows='"count"')],

    # Subscriptions, messages and presence
    "GET /{table}/subscribe/{key}": [
        reads(the.Record, HTTP("GET /notes/subscribe/KEY"), LOCK, MEMORY),
        reads(the.Record, HTTP("GET /notes/subscribe/KEY", headers=UPGRADE), LOCK, MEMORY),
        reads(the.Log, HTTP("GET /inbox/subscribe/KEY?from=start"), LOCK, MEMORY, MAJORITY),
    ],
    "GET /{table}/subscribe": [reads(the.Record, HTTP("GET /notes/subscribe?prefix=KEY"), LOCK, MEMORY)],
    "GET /subscribe": [
        reads(the.Record, HTTP("GET /subscribe?topic=notes/KEY"), LOCK, MEMORY),
        changes(the.NewRecord, HTTP("GET /subscribe?hold=notes/KEY&linger=1h"), LOCK),
    ],
    "GET /{table}/subscribers/{key}": [reads(the.Record, HTTP("GET /notes/subscribers/KEY"), LOCK, shows='"count"')],
    "POST /{table}/publish/{key}": [changes(the.Listener, HTTP("POST /notes/publish/KEY", MINE), LOCK)],
    "GET /ws": [
        reads(the.Record, WebSocket("get", "notes", key="KEY"), LOCK, MEMORY, MAJORITY),
        reads(the.Record, WebSocket("keys", "notes", prefix="KEY"), MAJORITY, shows="KEY"),
        reads(the.Record, WebSocket("subscribe", "notes", key="KEY"), LOCK, MEMORY),
        reads(the.Log, WebSocket("subscribe", "inbox", key="KEY", **{"from": "start"}), LOCK, MEMORY),
        changes(the.Record, WebSocket("put", "notes", key="KEY", value="mine"), LOCK, MAJORITY),
        changes(the.Record, WebSocket("delete", "notes", key="KEY"), LOCK, MAJORITY),
        changes(the.Log, WebSocket("append", "inbox", key="KEY", value="mine"), LOCK, MAJORITY),
        changes(the.Listener, WebSocket("publish", "notes", key="KEY", value="mine"), LOCK),
        changes(the.NewRecord, WebSocket("hold", "notes", key="KEY", linger="1h"), LOCK),
    ],

    # Logs and inboxes
    "POST /{table}/append/{key}": [changes(the.Log, HTTP("POST /inbox/append/KEY", MINE), LOCK, MAJORITY)],
    "POST /{table}/append": [
        changes(the.Log, HTTP("POST /inbox/append", {"keys": ["KEY"], **MINE}), LOCK, MAJORITY),
        changes(the.Log, HTTP("POST /inbox/append?keep=1000", {"keys": LONG_BATCH, **MINE}), MAJORITY),
    ],
    "GET /{table}/entries/{key}": [reads(the.Log, HTTP("GET /inbox/entries/KEY"), LOCK, MEMORY, MAJORITY)],
    "DELETE /{table}/entries/{key}": [
        changes(the.Log, HTTP("DELETE /inbox/entries/KEY?offset=OFFSET"), LOCK, MAJORITY),
    ],
    "POST /{table}/mark/{key}": [
        changes(the.Log, HTTP("POST /inbox/mark/KEY", {"up_to": "OFFSET", "state": "read"}), LOCK, MAJORITY),
    ],

    # Durable Streams
    "PUT /{table}/log/{key}": [
        changes(the.NewLog, HTTP("PUT /inbox/log/KEY", ["mine"]), LOCK, MAJORITY),
        changes(the.Fork, HTTP("PUT /inbox/log/KEY-fork", headers=["Stream-Forked-From: /inbox/log/KEY"]), LOCK),
    ],
    "POST /{table}/log/{key}": [changes(the.Log, HTTP("POST /inbox/log/KEY", ["mine"]), LOCK, MAJORITY)],
    "GET /{table}/log/{key}": [
        reads(the.Log, HTTP("GET /inbox/log/KEY?offset=-1"), LOCK, MEMORY, MAJORITY),
        reads(the.Log, HTTP("GET /inbox/log/KEY?offset=-1&live=sse"), LOCK, MEMORY, MAJORITY),
        reads(the.Log, HTTP("GET /inbox/log/KEY?offset=-1&live=long-poll"), MEMORY),
        reads(the.Log, HTTP("GET /inbox/log/KEY?offset=OFFSET&live=long-poll"), LOCK, MAJORITY),
    ],
    "DELETE /{table}/log/{key}": [changes(the.Log, HTTP("DELETE /inbox/log/KEY"), LOCK, MAJORITY)],

    # The private space
    "PUT /v1/kv/{key}": [changes(the.PrivateRecord, HTTP("PUT /v1/kv/KEY", "mine"), LOCK)],
    "GET /v1/kv/{key}": [reads(the.PrivateRecord, HTTP("GET /v1/kv/KEY"), LOCK, MEMORY)],
    "DELETE /v1/kv/{key}": [changes(the.PrivateRecord, HTTP("DELETE /v1/kv/KEY"), LOCK)],
    "GET /v1/kv": [reads(the.PrivateRecord, HTTP("GET /v1/kv?prefix=KEY"), shows="KEY")],
    "GET /v1/subscribe/{key}": [reads(the.PrivateRecord, HTTP("GET /v1/subscribe/KEY"), LOCK, MEMORY)],
    "GET /v1/subscribe": [reads(the.PrivateRecord, HTTP("GET /v1/subscribe?prefix=KEY"), LOCK, MEMORY)],
    "GET /usage": [tells('"period"', "GET /usage", needs="login")],
    "GET /usage/stats": [tells('"total', "GET /usage/stats", needs="login")],

    # Files
    "PUT /file/{path}": [
        changes(the.File, HTTP("PUT /file/FOLDER/KEY", "mine"), LOCK),
        changes(the.NewFolder, HTTP("PUT /file/FOLDER/KEY/"), LOCK),
    ],
    "GET /file/{path}": [
        reads(the.File, HTTP("GET /file/FOLDER/KEY"), shows="the content of a file"),
        reads(the.File, HTTP("GET /file/FOLDER/"), shows="KEY"),
    ],
    "DELETE /file/{path}": [changes(the.File, HTTP("DELETE /file/FOLDER/KEY"), LOCK)],

    # Hooks
    "PUT /hooks/{name}": [changes(the.NewHook, HTTP("PUT /hooks/KEY", push_hook("KEY")), MAJORITY)],
    "GET /hooks/{name}": [reads(the.Hook, HTTP("GET /hooks/KEY"), shows="KEY")],
    "POST /hooks/{name}": [reads(the.Hook, HTTP("POST /hooks/KEY", SEEN), shows=" 204 ")],
    "DELETE /hooks/{name}": [changes(the.Hook, HTTP("DELETE /hooks/KEY"), MAJORITY)],
    "GET /hooks": [tells('"hooks"', "GET /hooks")],
    "GET /admin/hooks": [reads(the.Hook, HTTP("GET /admin/hooks"), shows="KEY")],
    "DELETE /admin/hooks/{id}": [changes(the.Hook, HTTP("DELETE /admin/hooks/HOOK"), MAJORITY)],

    # Credentials and accounts
    "POST /apikeys": [changes(the.NewAPIKey, HTTP("POST /apikeys", {"name": "KEY"}), MAJORITY)],
    "GET /apikeys": [reads(the.APIKey, HTTP("GET /apikeys"), shows="KEY")],
    "DELETE /apikeys/{id}": [changes(the.APIKey, HTTP("DELETE /apikeys/APIID"), MAJORITY)],
    "POST /token/revoke": [changes(the.OtherToken, HTTP("POST /token/revoke", {"sub": "KEY"}))],
    "POST /auth/{user}": [changes(the.NewAccount, HTTP("POST /auth/KEY", {"secret": "a long secret"}), HASH)],
    "POST /signup": [changes(the.NewAccount, HTTP("POST /signup", NEW_ACCOUNT), HASH)],
    "GET /admin/users": [reads(the.Account, HTTP("GET /admin/users"), shows="KEY")],
    "PATCH /admin/users/{user}": [changes(the.Account, HTTP("PATCH /admin/users/KEY", {"is_active": False}), MAJORITY)],
    "DELETE /admin/users/{user}": [changes(the.Account, HTTP("DELETE /admin/users/KEY"), MAJORITY)],

    # Operation
    "PUT /{table}": [changes(the.Rules, HTTP("PUT /KEY", {"read": "public"}), MAJORITY)],
    "GET /admin/tables": [reads(the.Rules, HTTP("GET /admin/tables"), shows="KEY")],
    "GET /admin/problems": [tells('"problems"', "GET /admin/problems", needs="admin")],
    "GET /admin/channels": [tells('"channels"', "GET /admin/channels", needs="admin")],
    "GET /admin/activity": [tells(" 200 ", "GET /admin/activity", needs="admin")],
    "GET /admin/connections": [tells('"connections"', "GET /admin/connections", needs="admin")],
    "DELETE /admin/connections/{address}": [changes(the.OtherConnection, HTTP("DELETE /admin/connections/ADDRESS"))],
    "POST /admin/snapshot": [tells(" 200 ", "POST /admin/snapshot", needs="admin")],
    "POST /admin/restore": [tells('"restored"', "POST /admin/restore?mark=finished", needs="admin")],
}

#: These would disturb other rows: they end the login that sends them, or exclude a snapshot. So each runs alone.
SOLITARY_ROUTES = {
    "GET /admin/backup": tells("ntl-bak", "GET /admin/backup", needs="admin"),
    "POST /password": changes(the.Secret, HTTP("POST /password", NEW_SECRET), HASH),
    "POST /logout": tells(" 200 ", "POST /logout", {"all": True}, needs="login"),
}

OTHER_PROTOCOLS = [
    # Redis
    reads(the.Record, RESP("GET KEY"), LOCK, MAJORITY),
    reads(the.Record, RESP("MGET KEY KEY-b KEY-c"), LOCK),
    changes(the.Record, RESP("SET KEY mine"), LOCK, MAJORITY),
    changes(the.Record, RESP("MSET KEY mine KEY-b mine KEY-c mine"), LOCK),
    changes(the.Record, RESP("DEL KEY"), LOCK, MAJORITY),
    changes(the.Record, RESP("RENAME KEY KEY-b"), LOCK),
    changes(the.Record, RESP("MULTI", "SET KEY mine", "EXEC"), LOCK, MAJORITY),
    changes(the.Record, RESP(["EVAL", "return redis.call('SET', KEYS[1], 'mine')", "1", "KEY"]), LOCK, MAJORITY),
    changes(the.DefaultRecord, RESP("GETDEL KEY", table="default"), LOCK, LEASE),
    changes(the.Log, RESP("XADD KEY * text mine", table="inbox"), LOCK, MAJORITY),
    reads(the.Log, RESP("XREAD BLOCK 0 STREAMS KEY $", table="inbox")),
    reads(the.List, RESP("BLPOP KEY 0"), LOCK),
    reads(the.Channel, RESP("SUBSCRIBE KEY", is_stream=True)),
    reads(the.Record, RESP("HELLO 3", "CLIENT TRACKING ON", "GET KEY", is_stream=True), LOCK, shows="invalidate"),
    reads(the.PrivateRecord, RESP("GET KEY", table=None), LOCK),
    changes(the.PrivateRecord, RESP("SET KEY mine", table=None), LOCK),
    changes(the.PrivateRecord, RESP("MULTI", "SET KEY mine", "EXEC", table=None), LOCK),

    # Pusher
    changes(the.PusherChannel, Pusher("private-KEY")),
    changes(the.PusherChannel, Pusher("presence-KEY")),

    # FTP
    changes(the.File, FTP("STOR /FOLDER/KEY"), LOCK),
    changes(the.File, FTP("DELE /FOLDER/KEY"), LOCK),
    changes(the.File, FTP("RNTO /FOLDER/KEY-b", after="RNFR /FOLDER/KEY"), LOCK),
    changes(the.NewFolder, FTP("MKD /FOLDER/KEY"), LOCK),
    reads(the.File, FTP("SIZE /FOLDER/KEY"), shows="213 "),
]
# fmt: on

PUBLIC = "It takes no credential."
CLUSTER_SECRET = "Only nodes send it. They prove that with the cluster's secret, which can't be revoked."
LEFT_OUT = {
    "GET /": PUBLIC,
    "GET /{table}": PUBLIC,
    "GET /signup": PUBLIC,
    "GET /login": PUBLIC,
    "GET /health": PUBLIC,
    "GET /ready": PUBLIC,
    "GET /metrics": PUBLIC,
    "GET /stats": PUBLIC,
    "GET /membership": PUBLIC,
    "GET /push-key": PUBLIC,
    "POST /login": "It takes a password. A later ban ends the login that it has begun.",
    "POST /token/refresh": "Its new tokens belong to the same login, so the revocation of that login ends them too.",
    "POST /cluster/join": CLUSTER_SECRET,
    "POST /cluster/file": CLUSTER_SECRET,
}


def can_use_http2(row):
    if not isinstance(row.request, HTTP) or row.request.headers is UPGRADE:
        return False
    # HTTP/2 does not send a status as text.
    return row.shows is None or not row.shows.strip().isdigit()


ROUTE_ROWS = [row for rows in ROUTES.values() for row in rows]
HTTP2_ROWS = [replace(row, request=HTTP2(row.request)) for row in ROUTE_ROWS if can_use_http2(row)]
ROWS = ROUTE_ROWS + HTTP2_ROWS + OTHER_PROTOCOLS
