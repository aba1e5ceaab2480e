"""openapi.json and a node agree on input and replies where Schemathesis has found a difference."""

import json
import re
from urllib.parse import quote

import pytest

from harness import TOP
from harness.node import Node, binary

OFFSET = "0000000000000001_0000000000000000"


@pytest.fixture(scope="module")
def request_as_admin(tmp_path_factory):
    with Node(binary(), f"{tmp_path_factory.mktemp('node')}/data", env={"ADMIN_PASSWORD": "a long secret"}) as node:
        token = node.wait_ready().request("POST", "/auth/admin", {"secret": "a long secret"}).json["token"]
        yield lambda method, path, body=None: node.request(method, path, body, token)


def operation(method, path):
    with open(TOP + "/docs/reference/openapi.json") as file:
        return json.load(file)["paths"][path][method]


def parameter_schema(method, path, name):
    return next(each["schema"] for each in operation(method, path)["parameters"] if each["name"] == name)


def field_schema(method, path, name):
    return operation(method, path)["requestBody"]["content"]["application/json"]["schema"]["properties"][name]


def allows(schema, text):
    return re.search(schema.get("pattern", ""), text) is not None


@pytest.mark.parametrize("topic", ["orders/7", "orders/*", "orders/a/b", "", "orders", "orders/", "v1/a", "_a/b"])
def test_the_topics_of_a_hook(topic, request_as_admin):
    reply = request_as_admin("PUT", "/hooks/orders", {"topics": [topic], "url": "http://127.0.0.1:1/"})
    assert allows(field_schema("put", "/hooks/{name}", "topics")["items"], topic) == (reply.status != 400)
    reply = request_as_admin("POST", "/hooks/orders", {"seen": topic, "offset": OFFSET})
    assert allows(field_schema("post", "/hooks/{name}", "seen"), topic) == (reply.status != 400)


@pytest.mark.parametrize("cursor", ["orders", "0" * 26 + "." + "a" * 64, "é" * 50])
def test_the_cursor_of_a_list_of_hooks(cursor, request_as_admin):
    reply = request_as_admin("GET", "/hooks?cursor=" + quote(cursor))
    assert allows(parameter_schema("get", "/hooks", "cursor"), cursor) == (reply.status != 400)


@pytest.mark.parametrize(
    "path", ["alice/a.txt", "alice/", "alice/.a", "alice/é", "alice/..", "alice//a", "a\\b", "a\x01", "a" * 256]
)
def test_the_path_of_a_file(path, request_as_admin):
    reply = request_as_admin("GET", "/file/" + quote(path))
    assert allows(parameter_schema("get", "/file/{path}", "path"), path) == (reply.status != 400)


def test_a_download_may_have_any_type(request_as_admin):
    assert request_as_admin("GET", "/file/admin/").json == {"entries": []}
    assert "*/*" in operation("get", "/file/{path}")["responses"]["200"]["content"]
