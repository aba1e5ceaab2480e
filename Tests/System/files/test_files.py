"""Files over HTTP, their limits, crashes, backups, and three nodes.

The tests of three nodes run with `-m all`. `-m manual [--size=MIB]` prints the rates and the memory of one upload and
download, and the delay of an event on another node.
"""

import hashlib
import json
import os
import random
import shutil
import socket
import statistics
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress

import pytest

from harness import MEASURING, SEED, http2, until
from harness.faults import SLOW, Faults
from harness.http1 import Connection, Link, encode_request
from harness.machine import engine
from harness.members import ADMIN, Member, eventually
from harness.node import Node, binary
from harness.resp import Redis, Refusal
from harness.small_disk import Mount
from harness.subscribers import Stream

MIB = 1 << 20
BYTES = random.Random(SEED).randbytes(20 * MIB + 17)


def head(method, path, token, *fields):
    return encode_request(method, path, token=token, headers=fields)


class User:
    """Paths are relative to the user's folder, unless they begin with a slash."""

    def __init__(self, node, name, token=None):
        self.node, self.name = node, name
        secret = ADMIN if name == "admin" else "open sesame"
        self.token = token or node.request("POST", f"/auth/{name}", {"secret": secret}).json["token"]

    def at(self, node):
        return User(node, self.name, self.token)

    def target(self, path):
        return path if path.startswith("/") else f"/file/{self.name}/{path}"

    def begin(self, path, length, *fields):
        """A connection on which the head of an upload is sent."""
        http = Connection(self.node)
        http.send(head("PUT", self.target(path), self.token, f"Content-Length: {length}", *fields))
        return http

    def put(self, status, path, body, *fields):
        asks = len(body) > 1000
        with closing(self.begin(path, len(body), *fields, *["Expect: 100-continue"] * asks)) as http:
            answer = http.read() if asks else None
            if not asks or answer.status == 100:
                http.send(body)
                answer = http.read()
        assert answer.status == status, (path, answer.body)
        return answer

    def request(self, status, method, path, *fields, body=None):
        with closing(Connection(self.node)) as http:
            http.send(encode_request(method, self.target(path), body, self.token, fields))
            answer = http.head() if method == "HEAD" else http.read()
        assert answer.status == status, (path, answer.body)
        return answer

    def get(self, path):
        return self.request(200, "GET", path).body

    def names(self, path):
        return [entry["name"] for entry in self.request(200, "GET", path).json["entries"]]

    def offset(self, path):
        with closing(Connection(self.node)) as http:
            http.send(head("HEAD", self.target(path), self.token))
            return int(http.head().headers.get("upload-offset", 0))

    def break_off(self, path, beginning):
        """Returns how many bytes the node has kept."""
        with closing(self.begin(path, len(beginning) + 1)) as http:
            http.send(beginning)
            until(lambda: os.path.isdir(f"{self.node.directory}/uploads"), "the upload does not begin")
            until(lambda: sum(stored(self.node, "uploads")), "the upload does not reach the disk")
        return until(lambda: self.offset(path), "the broken-off upload is not kept")

    def resume(self, path, body):
        offset = until(lambda: self.offset(path), "the broken-off upload is not kept")
        self.put(201, path, body[offset:], f"Content-Range: bytes {offset}-{len(body) - 1}/{len(body)}")
        assert self.get(path) == body

    def listen(self):
        return Stream(self.node, f"/files/subscribe?prefix={self.name}/&initial=false", self.token).events()


@contextmanager
def start(home, *options, name="data", shards=2):
    with Node(
        binary(), f"{home}/{name}", "--test-routes", *options, env={"ADMIN_PASSWORD": ADMIN}, shards=shards
    ).wait_ready() as node:
        yield node, User(node, "alice")


@pytest.fixture
def disk(home):
    try:
        disk = Mount(home, "tmpfs", 256)
    except (OSError, subprocess.CalledProcessError):
        pytest.skip("it needs the right to mount")
    yield disk
    disk.unmount()


def restart(node):
    node.kill()
    node.port = None
    node.start()
    node.wait_ready()


def stored(node, folder="files"):
    sizes = []
    for entry in os.scandir(f"{node.directory}/{folder}"):
        # The sweep may have removed it since the listing.
        with suppress(FileNotFoundError):
            sizes.append(entry.stat().st_size)
    return sizes


def wait_for_sweep(node, condition, what):
    """Unused bytes are kept for a few seconds, which the clock skips."""
    node.advance_clock(3)
    until(condition, what)


def metrics(node):
    return node.request("GET", "/metrics").json


def resident_kib(node, name="VmHWM"):
    with open(f"/proc/{node.process.pid}/status") as status:
        return next(int(line.split()[1]) for line in status if line.startswith(name))


def run(*arguments):
    ended = subprocess.run([binary(), *arguments], capture_output=True, text=True, env={"ADMIN_PASSWORD": ADMIN})
    assert ended.returncode == 0, (arguments[0], ended.stderr)


def curl(*arguments):
    return subprocess.run(["curl", "-sS", "--fail", *arguments], check=True, stdout=subprocess.PIPE).stdout


def test_a_file_comes_back_as_it_was_sent_and_subscribers_receive_its_record(home):
    for io in ["auto", "epoll"]:
        with start(home, "--io", io, name=io) as (node, alice):
            events = alice.listen()
            for size in [0, 1, 65536, 65537, len(BYTES)]:
                body = BYTES[:size]
                record = alice.put(201, "pics/k%C3%A4t%22.JPG", body).json
                assert [record[name] for name in ["name", "size", "type", "sha256"]] == [
                    'kät".JPG',
                    size,
                    "image/jpeg",
                    hashlib.sha256(body).hexdigest(),
                ]
                assert next(events)["value"]["value"] == record
                assert alice.get("pics/k%C3%A4t%22.JPG") == body
            wait_for_sweep(node, lambda: stored(node) == [len(BYTES)], "old versions stay on the disk")
            restart(node)
            assert alice.get("pics/k%C3%A4t%22.JPG") == BYTES


@pytest.mark.needs("curl")
def test_curl_uploads_and_downloads_over_every_protocol(home):
    subprocess.run([binary(), "cert"], cwd=home, check=True, capture_output=True)
    with open(f"{home}/big.bin", "wb") as file:
        file.write(BYTES)
    with start(home, "--tls-cert", f"{home}/tls/cert.pem", "--tls-key", f"{home}/tls/key.pem") as (node, alice):
        for scheme, version in [
            ("http", "--http1.1"),
            ("http", "--http2-prior-knowledge"),
            ("https", "--http1.1"),
            ("https", "--http2"),
            ("http", "--http1.0"),
        ]:
            arguments = [version, "--cacert", f"{home}/tls/ca.pem", "-H", f"Authorization: Bearer {alice.token}"]
            url = f"{scheme}://127.0.0.1:{node.port}/file/alice/"
            curl(*arguments, "-T", f"{home}/big.bin", url)
            assert curl(*arguments, url + "big.bin") == BYTES, version
            if version != "--http1.0":
                subprocess.run(
                    ["curl", "-sS", "--fail", *arguments, "-T", "-", url + "piped"],
                    input=BYTES[: 9 * MIB],
                    check=True,
                    stdout=subprocess.DEVNULL,
                )
                assert alice.get("piped") == BYTES[: 9 * MIB], version


def test_requests_on_one_connection_are_answered_in_order(home):
    with start(home) as (node, alice), closing(Connection(node)) as http:
        writes = b"".join(encode_request("PUT", f"/t/key/{n}", {"value": n}, alice.token) for n in range(8))
        text = writes + b"".join(
            encode_request(*each, alice.token)
            for each in [
                ("PUT", "/file/alice/a", BYTES[:300_000]),
                ("GET", "/file/alice/a", None),
                ("GET", "/t/key/3", None),
                ("PUT", "/file/alice/a", b"short"),
                ("GET", "/file/alice/a", None),
                ("DELETE", "/file/alice/a", None),
            ]
        )
        threading.Thread(target=http.send, args=[text], daemon=True).start()
        answers = [http.read() for _ in range(14)]
        assert [answer.status for answer in answers] == [201] * 9 + [200, 200, 201, 200, 200]
        assert [answers[9].body == BYTES[:300_000], answers[12].body] == [True, b"short"]


def test_ranges_preconditions_and_expiry_work_as_http_says(home):
    with start(home) as (node, alice):
        tag = alice.put(201, "digits", b"0123456789", "If-None-Match: *").headers["etag"]
        for wanted, body in [("2-4", b"234"), ("7-", b"789"), ("-2", b"89"), ("8-99", b"89"), ("-99", b"0123456789")]:
            assert alice.request(206, "GET", "digits", f"Range: bytes={wanted}").body == body
        assert (
            alice.request(206, "GET", "digits", "Range: bytes=2-4", f"If-Range: {tag}").headers["content-range"]
            == "bytes 2-4/10"
        )
        assert alice.request(416, "GET", "digits", "Range: bytes=10-").headers["content-range"] == "bytes */10"
        for fields in [["Range: bytes=1-2,4-5"], ["Range: bytes=5-2"], ["Range: bytes=2-4", 'If-Range: "9-0"']]:
            assert alice.request(200, "GET", "digits", *fields).body == b"0123456789"
        date = alice.request(200, "HEAD", "digits").headers["last-modified"]
        alice.request(304, "GET", "digits", f"If-None-Match: {tag}")
        alice.request(304, "GET", "digits", f"If-Modified-Since: {date}")
        alice.request(200, "GET", "digits", f"If-Unmodified-Since: {date}")
        alice.request(412, "GET", "digits", "If-Unmodified-Since: Sun, 06 Nov 1994 08:49:37 GMT")
        alice.put(412, "digits", BYTES, "If-None-Match: *")
        with closing(alice.begin("digits", 4, f"If-Match: {tag}", "Expect: 100-continue")) as late:
            assert late.read().status == 100
            alice.put(201, "digits", b"first", f"If-Match: {tag}")
            late.send(b"late")
            assert late.read().status == 412
        alice.request(412, "DELETE", "digits", f"If-Match: {tag}")
        assert alice.get("digits") == b"first"
        alice.put(400, "digits?expires=1", BYTES)
        alice.put(201, "digits?ttl=200ms", b"brief")
        until(lambda: stored(node) == [], "the bytes of an expired file stay")
        alice.request(404, "GET", "digits")


def test_an_uploaded_page_cannot_run_script_in_the_consoles_origin(home):
    with start(home) as (node, alice):
        for name in ["page.html", "picture.svg"]:
            alice.put(201, name, b"<script>alert(1)</script>")
            for status, fields in [(200, []), (206, ["Range: bytes=0-"])]:
                headers = alice.request(status, "GET", name, *fields).headers
                assert [headers["content-security-policy"], headers["x-content-type-options"]] == [
                    "sandbox; default-src 'none'",
                    "nosniff",
                ]
        assert node.request("GET", f"/file/alice/page.html?access_token={alice.token}").status == 200


def test_a_folder_is_listed_in_pages_and_each_name_once(home):
    with start(home, "--fsync", "no", shards=3) as (node, alice), closing(Connection(node)) as http:
        assert alice.names("") == []
        files = [f"f{n:03}" for n in range(500)]
        for path in files + [f"deep/{name}" for name in files[:150]] + ["deep.txt", "made/", "made/x"]:
            http.expect(201, "PUT", f"/file/alice/{path}", b"", alice.token)
        found, query = [], "?limit=70"
        while query:
            page = alice.request(200, "GET", query).json
            found += [entry["name"] for entry in page["entries"]]
            query = "cursor" in page and f"?limit=70&cursor={page['cursor']}"
        assert found == ["deep.txt", "deep", *files, "made"]
        assert [alice.names(""), alice.names("/file/")] == [found, ["alice"]]
        for method, path in [
            ("PUT", "deep"),
            ("PUT", "deep/"),
            ("PUT", "deep.txt/x"),
            ("DELETE", "made/"),
            ("GET", "deep"),
        ]:
            alice.request(409, method, path)
        alice.request(200, "DELETE", "made/x")
        assert alice.names("made/") == []
        alice.request(200, "DELETE", "made/")
        alice.request(404, "GET", "made/")


def test_a_path_cannot_leave_its_folder(home):
    with start(home) as (node, alice):
        for path in [
            "../bob/x",
            "%2e%2e/bob/x",
            "..%2Fbob%2Fx",
            "a/../../x",
            "./x",
            "a//x",
            "a%5C..%5Cx",
            "a%00",
            "a%0D%0Ab",
            "%FF",
            "x" * 256,
            "x/" * 512 + "x",
            "/file//etc/passwd",
            "/file/../manifest",
            "/%66ile/alice/x",
        ]:
            alice.put(400, path, b"x")
            alice.request(400, "GET", path)
        assert User(node, "admin").names("/file/") == []


def test_another_users_folder_opens_only_by_a_token_or_a_rule(home):
    with start(home) as (node, alice):
        admin, other = User(node, "admin"), User(node, "alice2")
        alice.put(201, "pics/hers", b"secret")
        admin.put(201, "/file/alice/gift", b"from the admin")
        assert alice.get("gift") == b"from the admin"
        for path in ["/file/alice/pics/hers", "/file/alice/absent", "/file/alice/pics/"]:
            for method in ["GET", "PUT", "DELETE"]:
                other.request(403, method, path)
                assert node.request(method, path).status == 401
        alice.put(403, "/file/alice2/x", b"x")
        for path in ["/files/key/alice/gift", "/files/subscribe?prefix=alice/", "/files/keys?prefix=alice/"]:
            other.request(403, "GET", path)
        assert [other.names("/file/"), other.request(200, "GET", "/files/keys").json] == [[], []]
        camera = User(
            node,
            "alice",
            subprocess.check_output(
                [binary(), "token", "--dir", node.directory, "--sub", "camera", "--write", "files/alice/pics/*"],
                text=True,
            ).strip(),
        )
        camera.put(201, "pics/new", b"x")
        camera.put(403, "new", b"x")
        camera.request(403, "GET", "pics/hers")
        assert alice.names("pics/") == ["hers", "new"]
        admin.request(200, "PUT", "/files", body={"read": "public"})
        assert node.request("GET", "/file/alice/pics/hers").body == b"secret"
        other.put(403, "/file/alice/x", b"x")
        admin.request(409, "PUT", "/files", body={"write": "authenticated"})


def test_a_key_that_only_writes_gets_no_checksum_of_what_was_there(home):
    with start(home) as (node, alice):
        key = alice.request(201, "POST", "/apikeys", body={"name": "camera", "read": [], "write": ["files/alice/*"]})
        camera = User(node, "alice", key.json["key"])
        assert camera.put(201, "pin", b"1234").json["sha256"] == hashlib.sha256(b"1234").hexdigest()
        camera.break_off("pin", b"1" * 200_000)
        assert camera.put(201, "pin", b"x", "Content-Range: bytes 1-1/2").json["sha256"] == ""
        assert alice.request(200, "GET", "").json["entries"][0]["sha256"] == hashlib.sha256(b"1x").hexdigest()


def test_a_node_does_not_start_on_files_without_their_journal(home):
    with start(home) as (node, alice):
        alice.put(201, "one", b"1")
    os.mkdir(f"{home}/other")
    os.rename(f"{node.directory}/files", f"{home}/other/files")
    ended = subprocess.run(
        [binary(), "127.0.0.1:0", "--dir", f"{home}/other"], capture_output=True, text=True, timeout=60
    )
    assert (ended.returncode, "no journal" in ended.stderr, len(os.listdir(f"{home}/other/files"))) == (1, True, 1)


def test_a_node_keeps_its_files_in_its_renamed_directory_and_leaves_the_one_in_its_place_alone(home):
    with start(home) as (node, alice):
        old = alice.put(201, "a", b"old").json["id"]
        os.rename(f"{home}/data", f"{home}/moved")
        shutil.copytree(f"{home}/moved/files", f"{home}/data/files")
        alice.put(201, "a", b"newer")
        node.directory = f"{home}/moved"
        assert 5 in stored(node)
        wait_for_sweep(node, lambda: stored(node) == [5], "the replaced file stays")
        assert [alice.get("a"), os.listdir(f"{home}/data/files")] == [b"newer", [old]]


def test_uploads_go_on_after_i_have_removed_the_folder_of_broken_ones(home):
    with start(home) as (node, alice):
        alice.put(201, "one", b"1")
        shutil.rmtree(f"{node.directory}/uploads")
        alice.put(201, "two", b"2")


def test_users_whose_long_names_begin_alike_do_not_share_a_folder(home):
    with start(home) as (node, _):

        def user(sub):
            token = subprocess.check_output(
                [binary(), "token", "--dir", node.directory, "--sub", sub], text=True
            ).strip()
            return User(node, f"app:{sub}"[:200], token)

        user("a" * 193).put(201, "hers", b"secret")
        one, two = user("a" * 196 + "1"), user("a" * 196 + "2")
        User(node, "admin").put(201, one.target("hers"), b"secret")
        two.request(403, "GET", "hers")


def test_no_other_way_writes_a_record_that_names_somebodys_bytes(home):
    with start(home) as (node, alice), closing(Redis(node)) as redis:
        bob, admin = User(node, "bob"), User(node, "admin")
        record = alice.put(201, "hers", b"secret").json
        bob.put(201, "his", b"x")
        for who in [bob, admin]:
            who.request(403, "PUT", "/files/key/bob/stolen", body={"value": record})
            who.request(403, "PATCH", "/files/key/bob/his", body={"id": record["id"]})
            who.request(403, "POST", "/files/store", body={"bob/stolen": record})
            who.request(403, "POST", "/files/append/bob/log", body={"value": 1})
        redis("AUTH", ADMIN)
        redis("SET", "bob/stolen", json.dumps(record))
        for arguments in [
            ("MOVE", "bob/stolen", "files"),
            ("SELECT", "files"),
            ("SET", "bob/stolen", "1"),
            ("APPEND", "bob/his", "1"),
            ("COPY", "alice/hers", "bob/stolen"),
            ("RENAME", "alice/hers", "bob/stolen"),
            ("RPUSH", "bob/l", "1"),
            ("XADD", "bob/s", "*", "a", "1"),
            ("EXPIRE", "bob/his", "100"),
            ("MSET", "bob/a", "1", "bob/b", "2"),
        ]:
            try:
                reply = redis(*arguments)
            except Refusal as refusal:
                reply = refusal
            assert (arguments[0], str(reply)[:6] in ["NOPERM", "ERR va"]) == (arguments[0], arguments[0] != "SELECT")
        assert admin.request(200, "GET", "/files/keys").json == ["alice/hers", "bob/his"]
        bob.request(403, "DELETE", "/files/key/alice/hers")
        alice.request(200, "DELETE", "/files/key/alice/hers")
        assert redis("DEL", "bob/his") == 1
        wait_for_sweep(node, lambda: stored(node) == [], "the bytes of deleted records stay")


def put_in_chunks(user, path, body):
    with closing(Connection(user.node)) as http:
        http.send(head("PUT", user.target(path), user.token, "Transfer-Encoding: chunked"))
        try:
            http.send(b"%x\r\n%s\r\n0\r\n\r\n" % (len(body), body))
        except OSError:
            pass
        return http.read().status


def test_an_upload_over_a_limit_leaves_nothing_behind(home):
    with start(home, "--max-file", "1MB", "--file-quota", "1536KB") as (node, alice):
        alice.put(507, "big", BYTES[: MIB + 1])
        assert put_in_chunks(alice, "big", BYTES[: MIB + 1]) == 507
        alice.put(201, "one", BYTES[:MIB])
        alice.put(201, "one", BYTES[1 : MIB + 1])
        alice.put(507, "two", BYTES[:MIB])
        assert put_in_chunks(alice, "two", BYTES[:MIB]) == 507
        wait_for_sweep(
            node, lambda: (stored(node), stored(node, "uploads")) == ([MIB], []), "a refused upload is on the disk"
        )
        restart(node)
        alice.put(507, "two", BYTES[:MIB])
        User(node, "bob").put(201, "one", BYTES[:MIB])
        alice.request(200, "DELETE", "one")
        with closing(alice.begin("broken", MIB, "Expect: 100-continue")) as http:
            assert http.read().status == 100
            http.send(BYTES[: MIB - 1])
        until(lambda: alice.offset("broken") == MIB - 1, "the broken-off upload is not kept")
        alice.put(507, "two", BYTES[:MIB])
        alice.request(200, "DELETE", "broken")
        alice.put(201, "two", BYTES[:MIB])
        for name in "ab":
            User(node, "admin").put(201, name, BYTES[:MIB])


def test_after_kill_9_the_old_file_is_whole_and_the_upload_resumes_for_an_hour(home):
    with start(home) as (node, alice), ExitStack() as links:
        alice.put(201, "film", b"old")
        for name in ["film", "stale"]:
            links.enter_context(closing(alice.begin(name, len(BYTES)))).send(
                BYTES[: (5 if name == "film" else 1) * MIB]
            )
        until(lambda: sum(stored(node, "uploads")) >= 5.5 * MIB, "the uploads do not reach the disk")
        assert alice.get("film") == b"old"
        node.kill()
        stale = min(os.scandir(node.directory + "/uploads"), key=lambda entry: entry.stat().st_size)
        os.utime(stale, (time.time() - 3601,) * 2)
        with open(f"{node.directory}/files/{'0' * 32}", "w") as orphan:
            orphan.write("no record names this")
        restart(node)
        assert [alice.get("film"), User(node, "admin").offset("/file/alice/film")] == [b"old", 0]
        alice.put(416, "film", BYTES[-2000:], f"Content-Range: bytes {len(BYTES) - 2000}-{len(BYTES) - 1}/{len(BYTES)}")
        alice.resume("film", BYTES)
        assert alice.request(200, "GET", "").json["entries"][0]["sha256"] == hashlib.sha256(BYTES).hexdigest()
        wait_for_sweep(
            node, lambda: (stored(node), stored(node, "uploads")) == ([len(BYTES)], []), "the sweep leaves files"
        )


def test_an_upload_that_resumes_too_late_does_not_get_the_beginning_of_the_old_file(home):
    with start(home) as (node, alice):
        alice.put(201, "film", b"old" * 100_000)
        offset = alice.break_off("film", BYTES[:200_000])
        node.advance_clock(3601)
        alice = User(node, "alice")
        until(lambda: alice.offset("film") == 0, "the broken-off upload does not expire")
        alice.put(416, "film", BYTES[offset:250_000], f"Content-Range: bytes {offset}-249999/250000")
        assert alice.get("film") == b"old" * 100_000


def test_a_full_disk_stops_uploads_before_the_journal(disk):
    with start(disk.path, shards=1) as (node, alice):
        alice.put(201, "film", b"old")
        with open(disk.path + "/ballast", "wb") as ballast:
            os.posix_fallocate(ballast.fileno(), 0, shutil.disk_usage(disk.path).free - 32 * MIB - MIB // 2)
        alice.put(507, "film", BYTES)
        assert put_in_chunks(alice, "film", BYTES[:MIB]) == 507
        assert alice.get("film") == b"old"
        alice.request(201, "PUT", "/t/key/k", body={"value": 1})
        assert node.request("GET", "/ready").status == 200
        disk.free()
        alice.resume("film", BYTES)


def test_a_nearly_full_disk_refuses_its_largest_holder_first_and_the_admin_last(disk):

    def fill(user):
        return next(count for count in range(99) if put_in_chunks(user, str(count), BYTES[:MIB]) == 507)

    def problems():
        return [problem["name"] for problem in admin.request(200, "GET", "/admin/problems").json["problems"]]

    with start(disk.path, shards=1) as (node, alice):
        bob, admin = User(node, "bob"), User(node, "admin")
        with open(disk.path + "/ballast", "wb") as ballast:
            os.posix_fallocate(ballast.fileno(), 0, shutil.disk_usage(disk.path).free - (32 + 16) * MIB)
        assert fill(alice) in range(4, 9)
        restart(node)
        alice.put(507, "more", BYTES[: 2 * MIB])
        bob.put(201, "one", BYTES[:MIB])
        assert problems() == []
        admin.put(201, "most", BYTES[: shutil.disk_usage(disk.path).free - 32 * MIB - 450_000])
        bob.put(507, "two", BYTES[:20_000])
        admin.put(201, "two", BYTES[:20_000])
        until(lambda: problems() == ["pool_full"], "an unfair refusal is no problem")
        assert alice.get("0") == BYTES[:MIB]


def test_a_user_who_replaces_a_file_again_and_again_waits_for_the_old_ones_to_go(home):
    with start(home, "--file-quota", "64KiB") as (node, alice):
        for _ in range(7):
            alice.put(201, "film", BYTES[:60_000])
            assert len(os.listdir(node.directory + "/files")) <= 4


@pytest.mark.all
def test_uploads_that_began_together_do_not_fill_the_disk_with_replaced_files(home):
    with members(home, "--file-quota", "64KiB") as (nodes, alice), ExitStack() as stack:
        links = [stack.enter_context(closing(alice.begin("film", 60_000, "Expect: 100-continue"))) for _ in range(9)]
        assert {http.read().status for http in links} == {100}
        for http in links:
            http.send(BYTES[:60_000])
            status = http.read().status
        assert status == 503
        User(nodes[0], "bob").put(201, "film", BYTES[:60_000])


def test_empty_files_do_not_take_the_last_inodes_of_my_disk(disk):
    subprocess.run(["mount", "-o", "remount,nr_inodes=100", disk.path], check=True)
    with start(disk.path, shards=1) as (node, alice):
        statuses = {node.request("PUT", f"/file/alice/{number}", token=alice.token).status for number in range(100)}
        assert [statuses, os.statvfs(disk.path).f_favail >= 5] == [{201, 507}, True]


def test_slow_clients_hold_little_memory_and_a_reader_keeps_its_version(home):
    with start(home) as (node, alice), ExitStack() as links:
        idle = metrics(node)["client_memory"]["used_bytes"]
        with closing(alice.begin("drip", MIB, "Expect: 100-continue")) as http:
            assert http.read().status == 100
            http.send(b"x")
            until(lambda: stored(node, "uploads"), "the upload does not begin")
            node.advance_clock(30)
            assert http.read().status == 408
        alice.put(201, "film", BYTES)
        readers = [links.enter_context(closing(Connection(node))) for _ in range(20)]
        for http in readers:
            http.send(head("GET", "/file/alice/film", alice.token))
            assert http.head().status == 200
        alice.put(201, "film", b"new")
        alice.put(201, "marker?ttl=1ms", b"swept")
        until(lambda: 5 not in stored(node), "the sweep does not run")
        if (held := metrics(node)["client_memory"]["used_bytes"]) > len(readers) * MIB // 2:
            raise AssertionError(f"stalled readers hold {held} bytes")
        assert readers[0].read_exactly(len(BYTES)) == BYTES
        links.close()
        until(lambda: stored(node) == [3], "the old version stays")
        until(lambda: metrics(node)["client_memory"]["used_bytes"] == idle, "ended transfers hold memory")


class Streams(Link):
    """An HTTP/2 client that reads the heads of replies, but opens no window for their bodies."""

    def __init__(self, user):
        super().__init__(user.node)
        self.user, self.last = user, -1
        self.send(http2.preface(0))

    def begin(self, method, path):
        self.last += 2
        fields = [
            (b"authorization", b"Bearer " + self.user.token.encode()),
            *[(b"expect", b"100-continue")] * (method == "PUT"),
        ]
        flags = http2.END_HEADERS | http2.END_STREAM * (method != "PUT")
        self.send(http2.head(self.last, method.encode(), self.user.target(path).encode(), fields, flags))
        while True:
            start = self.read_exactly(9)
            self.read_exactly(int.from_bytes(start[:3], "big"))
            if start[3] == http2.HEADERS and int.from_bytes(start[5:], "big") == self.last:
                return self.last


def client_bytes(node):
    return metrics(node)["client_memory"]["used_bytes"]


def test_one_users_stalled_transfers_leave_memory_for_the_others_and_give_it_back(home):
    with start(home, "--client-memory", "4MiB", "--max-value", "64KiB") as (node, alice):
        bob, idle = User(node, "bob"), client_bytes(node)
        alice.put(201, "short", BYTES[:60_000])
        for number in range(100):
            alice.put(201, f"folder/{number:0250}", b"")
        for method, path in ("PUT", "new"), ("GET", "short"), ("GET", "folder/"):
            with closing(Streams(alice)) as streams:
                for _ in range(16):
                    stream = streams.begin(method, path)
                    if method == "PUT":
                        streams.send(http2.frame(http2.DATA, 0, stream, b"x"))
                assert b"your whole share" in alice.put(503, "more", BYTES[:MIB]).body
                bob.put(201, "film", BYTES[:MIB])
                assert [bob.get("film") == BYTES[:MIB], bob.names("")] == [True, ["film"]]
            until(lambda: client_bytes(node) == idle, "ended transfers hold memory")


@pytest.mark.needs("cc")
def test_my_download_does_not_wait_for_all_the_uploads_of_another_user(home):
    faults, count = Faults(home), 400
    with Node(binary(), f"{home}/data", env=faults.environment, shards=1).wait_ready() as node, ExitStack() as stack:
        alice, bob = User(node, "alice"), User(node, "bob")
        bob.put(201, "photo", BYTES[:100_000])
        links = [stack.enter_context(closing(alice.begin(str(n), 1, "Expect: 100-continue"))) for n in range(count)]
        assert {http.read().status for http in links} == {100}
        faults.arm("upload_sync", SLOW)
        for http in links:
            http.send(b"x")
        until(lambda: faults.hits("upload_sync") >= 8, "the uploads are not synced")
        assert bob.get("photo") == BYTES[:100_000]
        assert faults.hits("upload_sync") < count
        node.kill()


def test_slow_downloads_of_replaced_files_do_not_fill_the_disk_or_stop_my_uploads(home):
    with start(home, "--file-quota", "1MiB") as (node, alice), closing(Streams(alice)) as streams:
        for _ in range(6):
            alice.put(201, "film", BYTES[:MIB])
            streams.begin("GET", "film")
        alice.request(200, "DELETE", "film")
        # The node ends a stalled download after 30 seconds.
        until(lambda: stored(node) == [MIB], "old versions stay on the disk", seconds=25)


def test_a_download_ends_with_its_login_unless_the_file_is_public(home):
    def is_whole_after(token, end):
        with closing(Connection(node)) as http:
            http.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
            http.send(head("GET", "/file/alice/film", token))
            assert http.head().status == 200
            end()
            try:
                return http.read_exactly(len(BYTES)) == BYTES
            except ConnectionError:
                return False

    def is_whole_after_revocation():
        key = alice.request(201, "POST", "/apikeys", body={"name": "player"}).json
        return is_whole_after(key["key"], lambda: alice.request(204, "DELETE", f"/apikeys/{key['id']}"))

    def expire(token):
        node.advance_clock(20)
        assert node.request("GET", "/file/alice/none", token=token).status == 401

    with start(home) as (node, alice):
        admin = User(node, "admin")
        alice.put(201, "film", BYTES)
        assert is_whole_after_revocation() is False
        # A jump of 30 seconds would end the download for its stall.
        brief = subprocess.check_output(
            [binary(), "token", "--sub", "7", "--read", "files/alice/*", "--for", "20s", "--dir", node.directory],
            text=True,
        ).strip()
        assert is_whole_after(brief, lambda: expire(brief)) is False
        admin.request(200, "PUT", "/files", body={"read": "public"})
        assert is_whole_after_revocation() is True
        assert is_whole_after(None, lambda: admin.request(200, "PUT", "/files", body={"read": "owner"})) is False


def test_a_client_that_sends_a_long_body_before_it_reads_gets_its_refusal(home):
    with start(home, "--max-file", "1MB") as (node, alice):
        for path, status in ("/t/key/k", 413), ("film", 507):
            with closing(alice.begin(path, len(BYTES))) as http:
                http.send(BYTES)
                assert http.read().status == status
        with closing(alice.begin("/t/key/k", 1 << 40)) as http, suppress(ConnectionError):
            for _ in range(10):
                http.send(BYTES)
            raise AssertionError("the node reads a refused body without an end")


def test_files_are_not_evicted(home):
    with start(home, "--eviction", "lru", "--max-memory", "16MB", shards=1) as (node, alice):
        alice.put(201, "kept", b"x")
        restart(node)
        with closing(Redis(node)) as redis:
            redis("AUTH", ADMIN)
            for number in range(3000):
                redis("SET", f"k{number}", b"v" * 20_000)
        assert [metrics(node)["memory"]["records_evicted"] > 0, alice.get("kept")] == [True, b"x"]


def test_a_start_that_evicts_keeps_my_files(home):
    names = [f"{number:02}" for number in range(40)]
    with start(home, "--eviction", "lru", "--max-memory", "32MB", shards=1) as (node, alice):
        for name in names:
            alice.put(201, name, name.encode())
        with closing(Redis(node)) as redis:
            redis("AUTH", ADMIN)
            for number in range(2000):
                redis("SET", f"k{number}", b"v" * 20_000)
    with start(home, "--eviction", "lru", "--max-memory", "16MB", shards=1) as (node, alice):
        assert alice.names("") == names
        assert alice.get("00") == b"00"


def test_a_repaired_directory_has_my_files(home):
    with start(home) as (node, alice):
        alice.put(201, "film", BYTES[: 3 * MIB])
    run("check", f"{home}/data", "--repair", f"{home}/repaired")
    with start(home, name="repaired") as (node, alice):
        assert alice.get("film") == BYTES[: 3 * MIB]


@pytest.mark.parametrize("consistency", ["eventual", "strong"])
def test_a_file_and_a_folder_of_one_name_do_not_stop_a_restore(home, consistency):
    with start(home) as (node, alice):
        User(node, "admin").request(200, "PUT", "/files", body={"consistency": consistency})
        with closing(alice.begin("both", 4, "Expect: 100-continue")) as http:
            assert http.read().status == 100
            alice.put(201, "both/inner", b"inner")
            http.send(b"file")
            assert http.read().status == 201
        alice.put(201, "witness", b"swept")
        run("backup", f"http://127.0.0.1:{node.port}", f"{home}/backup")
    with Node(binary(), f"{home}/new", "--test-routes", env={"ADMIN_PASSWORD": ADMIN}).wait_ready() as node:
        run("restore", f"{home}/backup", f"http://127.0.0.1:{node.port}")
        alice = User(node, "alice")
        alice.request(200, "DELETE", "witness")
        wait_for_sweep(node, lambda: len(stored(node)) < 3, "the bytes of a deleted file stay")
        assert [alice.get("both"), alice.get("both/inner")] == [b"file", b"inner"]
        assert User(node, "admin").request(200, "GET", "/files/keys").json == ["alice/both", "alice/both/inner"]


def test_a_backup_has_the_bytes(home):
    with start(home) as (node, alice):
        alice.put(201, "film", BYTES[: 3 * MIB])
        alice.put(201, "empty", b"")
        run("backup", f"http://127.0.0.1:{node.port}", f"{home}/live.bak")
        alice.request(200, "DELETE", "empty")
        wait_for_sweep(node, lambda: len(stored(node)) == 1, "the sweep does not go on after a backup")
        node.drain()
        run("backup", node.directory, f"{home}/stopped.bak")
    for name, names in [("live", ["empty", "film"]), ("stopped", ["film"])]:
        run("restore", f"{home}/{name}.bak", f"{home}/{name}")
        with start(home, name=name) as (node, alice):
            assert alice.names("") == names
            assert [alice.get(each) for each in names] == [b"", BYTES[: 3 * MIB]][-len(names) :]


# Three nodes


@contextmanager
def members(home, *arguments):
    nodes = [Member(number, [binary(), "--engine", engine(), *arguments], home) for number in (1, 2, 3)]
    try:
        nodes[0].start().wait_ready()
        nodes[1].start(nodes[0]).wait_ready()
        yield nodes, User(nodes[0], "alice")
    finally:
        for node in nodes:
            node.kill()


@pytest.mark.all
def test_my_upload_does_not_wait_for_those_of_another_user_on_a_proxys_connection(home):
    def upload(stream, user, count):
        fields = [(b"authorization", b"Bearer " + user.token.encode())]
        proxy.send(http2.head(stream, b"PUT", user.target(str(stream)).encode(), fields, http2.END_HEADERS))
        proxy.send(http2.frame(http2.DATA, 0, stream, BYTES[:10_000]) * count)
        proxy.send(http2.frame(http2.DATA, http2.END_STREAM, stream))

    def read_frame():
        start = proxy.read_exactly(9)
        return start[3], int.from_bytes(start[5:], "big"), proxy.read_exactly(int.from_bytes(start[:3], "big"))

    options = "--trusted-proxy", "127.0.0.1", "--file-quota", "64KiB"
    with members(home, *options) as (nodes, alice), closing(Link(nodes[0])) as proxy:
        bob = User(nodes[0], "bob")
        # Her next uploads wait until the replaced files have left the disk.
        for _ in range(4):
            alice.put(201, "film", BYTES[:60_000])
        proxy.send(http2.preface())
        while read_frame()[0] != http2.WINDOW_UPDATE:
            pass
        proxy.send(http2.frame(http2.SETTINGS, http2.ACK, 0))
        # The node ends the connection if its window has no room for all of this.
        for stream in range(1, 17, 2):
            upload(stream, alice, 25)
        upload(17, bob, 1)
        while read_frame()[:2] != (http2.DATA, 17):
            pass
        assert bob.get("17") == BYTES[:10_000]


def wait_for_bytes(node, count):
    eventually(
        lambda: (files := metrics(node)["files"])["stored_bytes"] >= count and files["missing"] == 0,
        f"{node.name} does not fetch the bytes",
    )


def delays_ms(alice, other, count):
    """From each upload's reply to its event on the other node, where the file is then downloaded."""
    events = alice.at(other).listen()
    for number in range(count):
        body = BYTES[number : number + 200_000]
        alice.put(201, f"pics/{number}", body)
        start_s = time.monotonic()
        assert next(events)["key"] == f"alice/pics/{number}"
        yield (time.monotonic() - start_s) * 1000
        assert alice.at(other).get(f"pics/{number}") == body


@pytest.mark.all
@pytest.mark.measure
def test_a_file_is_announced_and_served_on_every_node_and_survives_its_first(home):
    with members(home) as ((first, second, third), alice):
        alice.put(201, "before-the-join", BYTES[: 3 * MIB])
        third.start(first).wait_ready()
        wait_for_bytes(third, 3 * MIB)
        median = statistics.median(delays_ms(alice, second, 9))
        if MEASURING and median > 50:
            raise AssertionError(f"another node heard of files after {median:.0f} ms")
        third.kill()
        alice.put(201, "while-away", BYTES[: 5 * MIB])
        wait_for_bytes(second, 8 * MIB + 9 * 200_000)
        eventually(lambda: first.alive_count() == 2, "the loss is not noticed")
        third.start().wait_ready()
        wait_for_bytes(third, 8 * MIB + 9 * 200_000)
        first.kill()
        for node in [second, third]:
            assert alice.at(node).get("before-the-join") == BYTES[: 3 * MIB]
            assert alice.at(node).get("while-away") == BYTES[: 5 * MIB]
        assert alice.at(second).request(200, "DELETE", "/files/keys?prefix=alice/").json == {"deleted": 11}
        eventually(lambda: stored(second) == [], "deleted files stay on the disk")


@pytest.mark.all
def test_damaged_bytes_are_not_copied_and_a_file_that_nobody_has_is_503(home):
    with members(home) as ((first, second, third), alice):
        name = alice.put(201, "film", BYTES[:MIB]).json["id"]
        wait_for_bytes(second, MIB)
        os.remove(f"{second.directory}/files/{name}")
        with open(f"{first.directory}/files/{name}", "r+b") as file:
            file.write(b"rot")
        alice.at(second).request(503, "GET", "film")
        assert [metrics(second)["files"]["missing_bytes"], stored(second)] == [MIB, []]
        assert first.request("POST", "/cluster/file", f"{name} 0".encode() * 2).status == 403
        with open(f"{first.directory}/files/{name}", "r+b") as file:
            file.write(BYTES[:3])
        wait_for_bytes(second, MIB)
        first.kill()
        assert alice.at(second).get("film") == BYTES[:MIB]


@pytest.mark.all
def test_a_backup_has_a_file_that_is_replaced_on_another_node_meanwhile(home):
    def replace_until_the_snapshot_ends(count):
        """A backup also holds the replaced versions, so more uploads would only make the next one slow."""
        while not is_over.is_set() and second.log().count("snapshot records=") == count:
            admin.put(201, "/file/alice/film", BYTES[: 4 * MIB])

    with members(home) as ((first, second, _), alice), ThreadPoolExecutor() as pool:
        admin, is_over = User(first, "admin"), threading.Event()
        alice.put(201, "film", BYTES[: 4 * MIB])
        wait_for_bytes(second, 4 * MIB)
        for number in range(4):
            is_over.clear()
            uploads = pool.submit(replace_until_the_snapshot_ends, second.log().count("snapshot records="))
            try:
                run("backup", f"http://{second.address}", f"{home}/backup")
            finally:
                is_over.set()
            uploads.result()
            run("restore", f"{home}/backup", f"{home}/restored{number}")
            with start(home, name=f"restored{number}") as (_, restored):
                assert restored.get("film") == BYTES[: 4 * MIB]
            shutil.rmtree(f"{home}/restored{number}")


@pytest.mark.all
def test_a_strong_table_of_files_and_preconditions_work_on_any_node(home):
    with members(home) as ((first, second, third), alice):
        third.start(first).wait_ready()
        for consistency in ["eventual", "strong"]:
            eventually(
                lambda: (
                    first.request("PUT", "/files", {"consistency": consistency}, User(first, "admin").token).status
                    == 200
                ),
                "the consistency does not change",
            )
            tag = alice.at(second).put(201, "lock", b"mine", "If-None-Match: *").headers["etag"]
            alice.at(third).put(412, "lock", b"yours", "If-None-Match: *")
            assert alice.at(third).get("lock") == b"mine"
            alice.at(third).request(200, "DELETE", "lock", f"If-Match: {tag}")


@pytest.mark.manual
@pytest.mark.needs("curl")
def test_rates_memory_and_the_delay_of_an_event(home, pytestconfig):
    with open(f"{home}/big", "wb") as file:
        for _ in range(pytestconfig.getoption("size") or 256):
            file.write(BYTES[:MIB])
        os.fsync(file.fileno())
    for fsync in ["everysec", "no"]:
        with start(home, "--fsync", fsync, "--file-quota", "64GB", name=fsync) as (node, alice):
            arguments = [
                "-H",
                f"Authorization: Bearer {alice.token}",
                "-o",
                "/dev/null",
                f"http://127.0.0.1:{node.port}/file/alice/big",
            ]
            with open(f"/proc/{node.process.pid}/clear_refs", "w") as peak:
                peak.write("5")
            before = resident_kib(node)
            up, down = (
                curl("-T", f"{home}/big", "-w", "%{speed_upload}", *arguments),
                curl("-w", "%{speed_download}", *arguments),
            )
            print(
                f"--fsync {fsync}: up {float(up) / MIB:.0f} MiB/s, down {float(down) / MIB:.0f} MiB/s,",
                f"resident {before >> 10} MiB before, {resident_kib(node) >> 10} MiB at most",
            )
    with members(home) as ((first, second, third), alice):
        third.start(first).wait_ready()
        delays = list(delays_ms(alice, third, 100))
        print(f"heard on another node after {statistics.median(delays):.1f} ms (median), {max(delays):.1f} ms (most)")
