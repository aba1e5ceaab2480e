"""A client and a backend of Pusher's protocol, without an SDK."""

import hashlib
import hmac
import json
import time

from .subscribers import Socket
from .websocket import frame

ID, KEY, SECRET = "7", "app-key", "the-secret-of-the-app"
APP = {"PUSHER_APP_ID": ID, "PUSHER_APP_KEY": KEY, "PUSHER_APP_SECRET": SECRET}
PATH = f"/app/{KEY}?protocol=7"
SUCCEEDED = "pusher_internal:subscription_succeeded"


def signature(text):
    return hmac.new(SECRET.encode(), text.encode(), hashlib.sha256).hexdigest()


def subscription(socket_id, channel, user=None, info=None):
    """The data of `pusher:subscribe`, as a backend signs it."""
    data = {"channel": channel}
    if user is not None:
        data["channel_data"] = json.dumps({"user_id": user, "user_info": info})
    return data | {"auth": f"{KEY}:{signature(':'.join([socket_id, *data.values()]))}"}


def signin(socket_id, user, **more):
    text = json.dumps({"id": user, **more})
    return {"user_data": text, "auth": f"{KEY}:{signature(f'{socket_id}::user::{text}')}"}


def message(event, data=None, **more):
    return frame(json.dumps({"event": event, "data": data, **more}).encode())


def call(node, path, body=None):
    """A signed request of the HTTP API."""
    method, path = "GET" if body is None else "POST", f"/apps/{ID}/{path}"
    query = f"auth_key={KEY}&auth_timestamp={int(time.time())}&auth_version=1.0"
    if body is not None:
        body = json.dumps(body).encode()
        query += f"&body_md5={hashlib.md5(body).hexdigest()}"
    signed = signature("\n".join([method, path, query]))
    return node.request(method, f"{path}?{query}&auth_signature={signed}", body)


def trigger(node, channel, name="news", data="", **more):
    assert call(node, "events", {"channel": channel, "name": name, "data": data, **more}).status == 200


class Client(Socket):
    """`members` has the list of each presence channel, as an SDK would keep it."""

    def __init__(self, node, **more):
        super().__init__(node, path=PATH, **more)
        self.members = {}
        event, _, data = self.next()
        assert event == "pusher:connection_established"
        self.id = data["socket_id"]

    def send_event(self, event, data=None, **more):
        self.send(message(event, data, **more))

    def next(self):
        """(event, channel, data), or the code of a Close. The data of the protocol's own events is decoded."""
        self.last = said = self.receive()
        if isinstance(said, int):
            return said
        event, channel, data = said["event"], said.get("channel"), said["data"]
        if event.startswith("pusher") and event != "pusher:error":
            data = json.loads(data)
        if event == SUCCEEDED and "presence" in data:
            members = self.members[channel] = data["presence"]["hash"]
            assert (sorted(data["presence"]["ids"]), data["presence"]["count"]) == (sorted(members), len(members))
        elif event == "pusher_internal:member_added":
            assert (data["user_id"], data["user_id"] in self.members[channel]) == (data["user_id"], False)
            self.members[channel][data["user_id"]] = data["user_info"]
        elif event == "pusher_internal:member_removed":
            del self.members[channel][data["user_id"]]
        return event, channel, data

    def join(self, channel, user=None, info=None):
        self.send_event("pusher:subscribe", subscription(self.id, channel, user, info))
        assert self.next()[:2] == (SUCCEEDED, channel)
        return self

    def sign_in(self, user, **more):
        self.send_event("pusher:signin", data := signin(self.id, user, **more))
        assert self.next() == ("pusher:signin_success", None, {"user_data": data["user_data"]})
        return self

    def drain_events(self):
        """All that the node sends before it answers a ping."""
        self.send_event("pusher:ping")
        return list(iter(self.next, ("pusher:pong", None, {})))

    def error(self):
        event, _, data = self.next()
        assert event == "pusher:error"
        return data["code"], data["message"]

    def refusal(self, data):
        """The status with which a subscription is refused."""
        self.send_event("pusher:subscribe", data)
        assert self.error()[0] is None
        event, channel, said = self.next()
        assert (event, channel) == ("pusher:subscription_error", data["channel"])
        return said["status"]
