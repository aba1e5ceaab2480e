"""FTP and FTPS with ftplib, curl and hostile clients. NEEDLETAIL_IO chooses the I/O backend."""

import ftplib
import hashlib
import os
import random
import re
import socket
import ssl
import struct
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress

import pytest

from harness import MEASURING, SEED, TIMEOUT_S, until
from harness.ftp import OPTIONS, connect, fetch, make_certificate, port_of, store
from harness.http1 import Connection
from harness.node import Node, binary
from harness.ports import free_port, free_ports
from harness.subscribers import Stream

SECRET = "open sesame"
#: Longer than every buffer on the way, and no multiple of their sizes.
CONTENT = random.Random(SEED).randbytes(3_000_017)
STRANGER = ("127.0.0.2", 0)
LARGE_FOLDER_NAMES = 100_000 if MEASURING else 20_000


def code(call, *arguments, **more):
    """The code of the reply, also of a refusal."""
    try:
        return int(call(*arguments, **more)[:3])
    except ftplib.Error as refusal:
        return int(str(refusal)[:3])


def says(client, *pairs):
    for command, expected in pairs:
        assert code(client.sendcmd, command) == expected, command


def rest_of(link):
    """All that arrives until the node closes the socket."""
    link.settimeout(TIMEOUT_S)
    pieces = []
    with suppress(ConnectionError):
        while piece := link.recv(1 << 18):
            pieces.append(piece)
    return b"".join(pieces)


def reset(link):
    link.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    link.close()


class Site(Node):
    """A node with a certificate and the user alice."""

    def __init__(self, home, *options):
        self.home = home
        super().__init__(
            binary(),
            home + "/data",
            *([] if "--ftp" in options else OPTIONS),
            *make_certificate(binary(), home),
            *options,
            "--io",
            os.environ.get("NEEDLETAIL_IO", "auto"),
            env={"ADMIN_PASSWORD": SECRET},
            shards=2,
        )
        self.tls = ssl.create_default_context(cafile=home + "/ca.pem")
        self.is_tls_only = "--tls-only" in options
        try:
            self.wait_listening() if self.is_tls_only else self.wait_ready()
            self.alice = None if self.is_tls_only else self.token("alice")
        except BaseException:
            self.kill()
            raise

    def token(self, user):
        return self.request("POST", f"/auth/{user}", {"secret": SECRET}).json["token"]

    def client(self, is_secure=False, user="alice", secret=SECRET):
        return connect(self, user, secret, self.tls if is_secure else None)

    def metric(self, name):
        text = self.request("GET", "/metrics", None, self.token("admin"), ["Accept: text/plain"]).body.decode()
        return sum(int(value) for value in re.findall(rf"^needletail_{name}(?:_total)?{{.*}} (\d+)", text, re.M))

    def curl(self, path, *arguments):
        return subprocess.run(
            [
                "curl",
                "-sS",
                "--cacert",
                self.home + "/ca.pem",
                "-u",
                f"alice:{SECRET}",
                *arguments,
                f"ftp://127.0.0.1:{port_of(self)}/{path}",
            ],
            check=True,
            timeout=TIMEOUT_S,
            stdout=subprocess.PIPE,
        ).stdout


@contextmanager
def uploading(client, name, content):
    """An upload that has sent `content`, and has not ended."""
    with client.transfercmd(f"STOR {name}") as data:
        data.sendall(content)
        yield data


# What clients do


def test_ftplib_uploads_lists_resumes_renames_and_deletes_plain_and_with_tls_passive_and_active(home):
    with Site(home) as node:
        for is_secure, is_passive in (False, True), (True, True), (False, False), (True, False):
            with node.client(is_secure) as client:
                client.set_pasv(is_passive)
                assert (client.pwd(), client.nlst()) == ("/alice", [])
                assert client.mkd('the "pictures"') == '/alice/the "pictures"'
                client.cwd('the "pictures"')
                store(client, "empty", b"")
                store(client, "größe 猫.jpg", CONTENT[:1000])
                store(client, "größe 猫.jpg", CONTENT[1000:2_000_000], rest=1000)
                store(client, "größe 猫.jpg", CONTENT[2_000_000:], "APPE")
                client.rename("größe 猫.jpg", "cat.jpg")
                assert fetch(client, "cat.jpg") == CONTENT
                assert (fetch(client, "cat.jpg", rest=3_000_000), fetch(client, "empty")) == (CONTENT[3_000_000:], b"")
                says(
                    client,
                    ("MFMT 20240229120000 cat.jpg", 213),
                    ("MLST cat.jpg", 250),
                    ("STAT cat.jpg", 213),
                    ("CWD empty", 550),
                )
                assert (client.size("cat.jpg"), client.sendcmd("MDTM cat.jpg")) == (len(CONTENT), "213 20240229120000")
                assert dict(client.mlsd())["cat.jpg"] == {"type": "file", "size": "3000017", "modify": "20240229120000"}
                lines = []
                client.retrlines("LIST -la cat.jpg", lines.append)
                assert lines == ["-rw-r--r-- 1 ftp ftp      3000017 Feb 29  2024 cat.jpg"]
                client.sendcmd("CDUP")
                client.rename('the "pictures"', "old")
                assert (client.nlst("old"), client.nlst("old/*.jpg")) == (["cat.jpg", "empty"], ["old/cat.jpg"])
                says(
                    client,
                    ("RMD old", 550),
                    ("DELE old/cat.jpg", 250),
                    ("DELE old/empty", 250),
                    ("RMD old", 250),
                    ("SIZE old", 550),
                )
        assert node.metric("ftp_transfers_failed") == 0
        until(
            lambda: node.metric("ftp_sessions_open") == 0 and node.metric("connections_open") <= 2,
            "sockets were left open",
        )


@pytest.mark.needs("curl")
def test_curl_uploads_lists_resumes_renames_and_deletes_plain_and_with_tls(home):
    with Site(home) as node:
        # In active mode, curl 7.88 forgets the TLS of its data connection. ftplib tests that way.
        for way in [], ["--ssl-reqd"], ["--ssl-reqd", "--tls-max", "1.2", "--disable-epsv"], ["-P", "-"]:
            for length, more in (1_000_000, ["--ftp-create-dirs"]), (len(CONTENT), ["-C", "-"]):
                with open(home + "/up", "wb") as file:
                    file.write(CONTENT[:length])
                node.curl("in/a.bin", *way, *more, "-T", home + "/up")
            assert node.curl("in/", *way, "-l", "-Q", "RNFR in/a.bin", "-Q", "RNTO in/b.bin").split() == [b"b.bin"]
            assert node.curl("in/b.bin", *way) == CONTENT
            assert node.curl("in/b.bin", *way, "-C", "3000000") == CONTENT[3_000_000:]
            assert node.curl("in/b.bin", *way, "-r", "5-9") == CONTENT[5:10]
            assert node.curl("", *way, "-Q", "DELE in/b.bin", "-Q", "RMD in") == b""


def test_a_subscriber_learns_of_an_upload_and_downloads_it_over_http(home):
    with (
        Site(home) as node,
        node.client() as client,
        closing(Stream(node, "/files/subscribe?prefix=alice/", node.alice)) as stream,
    ):
        store(client, "cat.jpg", CONTENT)
        event = next(event for event in stream.events() if "cat.jpg" in str(event))
        value = event["value"]["value"]
        assert (event["key"], value["type"], value["sha256"]) == (
            "alice/cat.jpg",
            "image/jpeg",
            hashlib.sha256(CONTENT).hexdigest(),
        )
        assert node.request("GET", "/file/alice/cat.jpg", None, node.alice).body == CONTENT


def test_commands_that_are_sent_at_once_are_answered_in_order(home):
    with Site(home) as node, socket.create_connection(("127.0.0.1", port_of(node))) as link:
        link.sendall(
            f"PWD\r\nUSER alice\r\nPASS {SECRET}\r\nMKD a\r\nCWD a\r\nRNTO b\r\nLIST\r\nSITE x\r\nQUIT\r\n".encode()
        )
        link.shutdown(socket.SHUT_WR)
        assert [int(line[:3]) for line in rest_of(link).splitlines()] == [
            220,
            530,
            331,
            230,
            257,
            250,
            503,
            425,
            502,
            221,
        ]


@pytest.mark.gate
@pytest.mark.measure
@pytest.mark.needs("curl")
def test_a_large_folder_is_listed_while_other_requests_are_answered(home):
    names = [f"folder-{number:06}" for number in range(LARGE_FOLDER_NAMES)]
    with (
        Site(home, "--test-limit", "idle-timeout=10m") as node,
        node.client() as client,
        closing(Connection(node)) as http,
    ):

        def make(some):
            with node.client() as own:
                for start in range(0, len(some), 500):
                    own.sock.sendall("".join(f"MKD {name}\r\n" for name in some[start : start + 500]).encode())
                    for _ in some[start : start + 500]:
                        own.getresp()

        with ThreadPoolExecutor(8) as pool:
            list(pool.map(make, [names[part::8] for part in range(8)]))
            began, waits = time.monotonic(), []
            listing = pool.submit(
                subprocess.check_output, ["curl", "-sS", "-u", f"alice:{SECRET}", f"ftp://127.0.0.1:{port_of(node)}/"]
            )
            # Both shards are asked.
            while not listing.done():
                asked = time.monotonic()
                http.expect(404, "GET", f"/default/key/{len(waits) % 8}")
                waits.append(time.monotonic() - asked)
            assert [line.split()[-1] for line in listing.result().decode().splitlines()] == names
            print(
                f"  {len(names)} names in {time.monotonic() - began:.2f} s; the longest of {len(waits)} GETs took {max(waits) * 1000:.1f} ms"
            )
        # A shard that listed in one go would answer a few requests. On a busy machine, this program may send only a few.
        if MEASURING:
            assert len(waits) > len(names) / 5000
        assert [name for name, _ in client.mlsd()] == names


# Transfers that break off


def test_after_kill_9_during_an_upload_the_old_file_is_whole_and_the_upload_resumes(home):
    content = CONTENT * 12
    with Site(home) as node:
        with closing(node.client()) as client:
            store(client, "video", b"old")
            # More than the kernel's buffers and the node's hold, so a part is on the disk.
            with uploading(client, "video", content[:-1000]):
                node.kill()
        node.port = None
        node.start()
        with node.wait_ready().client() as client:
            assert fetch(client, "video") == b"old"
            size = client.size("video")
            assert 3 < size < len(content)
            store(client, "video", content[size:], rest=size)
            assert fetch(client, "video") == content


def test_an_upload_that_breaks_off_changes_no_file_and_resumes(home):
    def by_reset(client, data):
        reset(data)
        assert code(client.getresp) == 426

    def by_abor(client, data):
        assert (code(client.abort), code(client.getresp)) == (426, 226)

    def by_cutting_tls_short(client, data):
        socket.socket.shutdown(data, socket.SHUT_WR)
        assert code(client.getresp) == 426

    def by_losing_the_control_connection(client, data):
        client.close()
        rest_of(data)

    with Site(home) as node, node.client() as other:
        for end in by_reset, by_abor, by_cutting_tls_short, by_losing_the_control_connection:
            store(other, "a", b"old")
            with (
                closing(node.client(end is by_cutting_tls_short)) as client,
                uploading(client, "a", CONTENT * 6) as data,
            ):
                end(client, data)
            assert fetch(other, "a") == b"old"
            size = until(lambda: (size := other.size("a")) != 3 and size, f"nothing was kept {end.__name__}")
            store(other, "a", (CONTENT * 7)[size:], rest=size)
            assert fetch(other, "a") == CONTENT * 7


def test_an_attempt_that_hung_does_not_spoil_the_file_that_i_sent_again(home):
    with Site(home) as node, node.client() as again:
        with closing(node.client()) as first, uploading(first, "log", b"hung"):
            store(again, "log", b"sent again")
            assert (code(first.abort), code(first.getresp)) == (426, 226)
        assert again.size("log") == 10
        store(again, "log", b", and more", verb="APPE")
        assert fetch(again, "log") == b"sent again, and more"


def test_an_upload_that_broke_off_neither_cuts_my_download_short_nor_spoils_a_renamed_file(home):
    with Site(home) as node, node.client() as client:
        store(client, "log", b"the old file")
        with uploading(client, "log", b"hung"):
            assert (code(client.abort), code(client.getresp)) == (426, 226)
        assert (client.size("log"), code(fetch, client, "log")) == (4, 450)
        assert fetch(client, "log") == b"the old file"
        store(client, "log.part", b"sent again")
        client.rename("log.part", "log")
        store(client, "log", b", and more", verb="APPE")
        assert fetch(client, "log") == b"sent again, and more"


def test_my_append_that_broke_off_does_not_undo_what_others_have_appended_since(home):
    def upload_sizes():
        with suppress(FileNotFoundError):
            return [entry.stat().st_size for entry in os.scandir(node.directory + "/uploads")]

    def break_off_an_append():
        until(lambda: upload_sizes() == [], "a discarded upload stays")
        with client.transfercmd("APPE log") as data:
            data.sendall(CONTENT[:200_000])
            until(lambda: sum(upload_sizes() or []) > 1000, "the upload does not reach the disk")
            assert (code(client.abort), code(client.getresp)) == (426, 226)

    with Site(home) as node, node.client() as client, node.client(user="admin") as admin:
        store(client, "log", b"one ")
        break_off_an_append()
        store(admin, "/alice/log", b"two ", verb="APPE")
        store(client, "log", b"three", verb="APPE")
        assert fetch(client, "log") == b"one two three"
        # A client that has asked for the length resumes its own file.
        break_off_an_append()
        store(admin, "/alice/log", b"another file")
        whole = b"one two three" + CONTENT[:300_000]
        store(client, "log", whole[client.size("log") :], verb="APPE")
        assert fetch(client, "log") == whole


@pytest.mark.parametrize("verb", ["APPE", "STOR"])
def test_the_rest_of_an_upload_that_was_discarded_after_size_is_not_added_to_another_file(home, verb):
    with Site(home) as node, node.client() as client, node.client() as other:
        with uploading(client, "a", b"my "):
            assert (code(client.abort), code(client.getresp)) == (426, 226)
        assert client.size("a") == 3
        store(other, "a", b"another file")
        assert code(store, client, "a", b"file", verb, rest=3 if verb == "STOR" else None) == 554
        assert fetch(client, "a") == b"another file"


def test_of_two_appends_that_create_a_file_the_later_does_not_replace_the_first(home):
    with Site(home) as node, node.client() as client, node.client(user="admin") as admin:
        with client.transfercmd("APPE log") as data:
            store(admin, "/alice/log", b"first", verb="APPE")
            data.sendall(b"second")
        assert (code(client.getresp), fetch(client, "log")) == (550, b"first")


def test_deleting_a_file_while_i_replace_it_does_not_widen_my_quota(home):
    with Site(home, "--file-quota", "1MiB") as node, node.client() as client, node.client() as other:
        store(client, "a", CONTENT[:900_000])
        with suppress(ConnectionError), uploading(client, "a", b"") as data:
            other.delete("a")
            data.sendall(CONTENT[:1_800_000])
        assert code(client.getresp) == 552


def test_abor_ends_a_download_and_the_session_goes_on(home):
    with Site(home) as node, node.client() as client:
        store(client, "a", CONTENT * 8)
        with client.transfercmd("RETR a") as data:
            data.recv(1)
            says(client, ("NOOP", 200), ("STAT", 211))
            client.sock.sendall(b"\xff\xf4\xff")
            client.sock.sendall(b"\xf2", socket.MSG_OOB)
            says(client, ("ABOR", 426))
            assert code(client.getresp) == 226
        says(client, ("ABOR", 225))
        assert code(fetch, client, "a", rest=1 << 30) == 554
        assert client.nlst() == ["a"]


def test_a_file_over_the_limit_gets_552_and_leaves_nothing(home):
    with Site(home, "--max-file", "1MiB") as node, node.client() as client:
        with suppress(ConnectionError), uploading(client, "a", CONTENT):
            pass
        assert code(client.getresp) == 552
        says(client, ("SIZE a", 550))


def test_a_drain_lets_an_upload_finish_and_sends_idle_clients_away(home):
    with Site(home) as node, closing(node.client()) as client, closing(node.client()) as idle:
        with uploading(client, "a", CONTENT[:1000]) as data:
            node.process.terminate()
            assert code(idle.getresp) == 421
            data.sendall(CONTENT[1000:])
        assert (code(client.getresp), code(client.getresp)) == (226, 421)
        assert node.process.wait(TIMEOUT_S) == 0
        node.port = None
        node.start()
        with node.wait_ready().client() as again:
            assert fetch(again, "a") == CONTENT


# Logins


def test_api_keys_and_tokens_log_in_with_their_rights_and_nobody_else_does(home):
    with Site(home) as node:

        def key(**rights):
            return node.request("POST", "/apikeys", {"name": "camera", **rights}, node.alice).json["key"]

        with node.client(
            user="anything", secret=key(write=["files/alice/door/*"], read=["files/alice/door/*"])
        ) as camera:
            store(camera, "door/1.jpg", b"1")
            assert code(store, camera, "2.jpg", b"2") == 550
        with node.client(secret=key(scopes=["read"])) as reader:
            assert fetch(reader, "door/1.jpg") == b"1"
            says(reader, ("DELE door/1.jpg", 550), ("MKD a", 550))
        token = subprocess.check_output([binary(), "token", "--sub", "7", "--dir", node.directory], text=True).strip()
        with node.client(secret=token) as program:
            assert (program.pwd(), code(store, program, "a", b"")) == ("/app:7", 226)
        with closing(connect(node)) as stranger:
            assert [code(stranger.login, user, SECRET + "!") for user in ("anonymous", "alice", "newcomer")] == [
                530
            ] * 3
            assert rest_of(stranger.sock) == b""


def test_a_session_ends_with_its_credential_even_during_an_upload(home):
    with Site(home) as node:
        admin = node.token("admin")
        key = node.request("POST", "/apikeys", {"name": "camera"}, node.alice).json
        node.token("bob")
        token = subprocess.check_output(
            [binary(), "token", "--sub", "7", "--for", "4s", "--dir", node.directory], text=True
        ).strip()
        for user, secret, end in [
            ("app", token, lambda: None),
            ("alice", key["key"], lambda: node.request("DELETE", f"/apikeys/{key['id']}", None, node.alice)),
            ("bob", SECRET, lambda: node.request("PATCH", "/admin/users/bob", {"is_active": False}, admin)),
        ]:
            with closing(node.client(user=user, secret=secret)) as client, uploading(client, "a", b"part") as data:
                end()
                assert (code(client.getresp), rest_of(data), rest_of(client.sock)) == (421, b"", b"")
        assert node.request("GET", "/file/alice/a", None, admin).status == 404


def test_the_admin_sees_a_session_and_ends_it(home):
    with Site(home) as node, closing(node.client()) as client, uploading(client, "a", b"part") as data:
        admin = node.token("admin")

        def rows():
            found = node.request("GET", "/admin/connections", None, admin).json["connections"]
            found = {row["protocol"]: row for row in found if row["user"] == "alice"}
            return len(found) == 2 and found

        assert sorted(until(rows, "the two connections are not listed")) == ["ftp", "ftp-data"]
        assert node.request("DELETE", "/admin/connections/" + rows()["ftp"]["address"], None, admin).status == 200
        assert (rest_of(client.sock), rest_of(data)) == (b"", b"")


def test_a_flood_of_logins_is_throttled_and_others_still_get_in(home):
    with Site(home) as node:
        node.token("bob")

        def guess(number):
            with closing(ftplib.FTP(source_address=STRANGER)) as client:
                client.connect("127.0.0.1", port_of(node), TIMEOUT_S)
                return code(client.login, "bob", f"guess {number}")

        with ThreadPoolExecutor(16) as pool:
            codes = list(pool.map(guess, range(200)))
        assert (set(codes), codes.count(421) > 150, node.metric("logins") > 0) == ({421, 530}, True, True)
        node.client().quit()


def test_with_tls_only_neither_passwords_nor_files_travel_in_the_clear(home):
    with Site(home, "--tls-only") as node:
        with closing(connect(node)) as plain:
            says(plain, ("USER admin", 530), ("PASS " + SECRET, 530), ("PROT P", 503))
        with connect(node, context=node.tls) as client:
            client.login("admin", SECRET)
            assert code(store, client, "a", b"") == 521
            says(client, ("PROT C", 534), ("AUTH TLS", 503))
            client.prot_p()
            assert code(store, client, "a", b"") == 226


# Hostile clients


def test_no_path_leads_out_of_the_files_or_into_the_folder_of_another_user(home):
    with Site(home) as node, node.client() as client:
        node.token("bob")
        with node.client(user="bob") as bob:
            store(bob, "diary", b"private")
            store(client, "mine", b"")
            for path in (
                "../bob/diary",
                "/bob/diary",
                "a/../../bob/./diary",
                "../../../../etc/passwd",
                "//etc/passwd",
                "../alice2/x",
            ):
                assert (path, code(fetch, client, path), code(store, client, path, b"x")) == (path, 550, 550)
                says(
                    client,
                    *[
                        (f"{verb} {path}", 550)
                        for verb in ("SIZE", "MDTM", "MLST", "DELE", "RNFR", "MKD", "MFMT 20240101000000")
                    ],
                )
                assert code(client.rename, "mine", path) == 550
            says(
                client,
                ("CWD ../bob", 550),
                ("RMD /bob", 550),
                ("MKD ..\\bob\\x", 553),
                ("MKD a\0b", 501),
                ("CWD ../../..", 250),
            )
            assert (client.pwd(), client.nlst(), code(client.retrlines, "LIST /bob")) == ("/", ["alice"], 550)
            assert (bob.nlst(), fetch(bob, "diary")) == (["diary"], b"private")


def test_port_connects_to_nobody_but_the_client(home):
    with Site(home) as node, node.client() as client, socket.create_server(STRANGER) as victim:
        port = victim.getsockname()[1]
        for command in (
            f"PORT 127,0,0,2,{port >> 8},{port & 255}",
            f"EPRT |1|127.0.0.2|{port}|",
            "PORT 127,0,0,1,0,25",
            "EPRT |2|::1|5000|",
        ):
            says(client, (command, 504), ("LIST", 425))
        victim.setblocking(False)
        with suppress(BlockingIOError):
            assert victim.accept() is None
        with socket.socket() as not_listening:
            not_listening.bind(("127.0.0.1", 0))
            says(client, (f"EPRT |1|127.0.0.1|{not_listening.getsockname()[1]}|", 200), ("LIST", 150))
            assert code(client.getresp) == 425
        says(client, ("EPSV ALL", 200), ("PORT 127,0,0,1,200,0", 503), ("PASV", 503))


def test_a_user_behind_a_local_proxy_cannot_send_a_file_of_commands_to_the_redis_port(home):
    with Site(home) as node, node.client() as client:
        store(client, "commands", b"SET session alice\r\n")
        for port in node.port, 5432:
            says(client, (f"EPRT |1|127.0.0.1|{port}|", 504), ("RETR commands", 425))


def test_a_stranger_on_a_passive_port_gets_nothing_and_the_client_gets_its_file(home):
    port = free_port()
    with Site(home, "--ftp-passive", f"{port}-{port}", "--ftp-address", "192.0.2.7") as node, node.client() as client:
        store(client, "a", b"private")
        assert ftplib.parse227(client.sendcmd("PASV")) == ("192.0.2.7", port)
        with node.client() as second:
            says(second, ("EPSV", 425))
        says(client, ("RETR a", 150))
        for _ in range(20):
            with socket.create_connection(("127.0.0.1", port), TIMEOUT_S, STRANGER) as stranger:
                assert rest_of(stranger) == b""
        with socket.create_connection(("127.0.0.1", port)) as data:
            assert (rest_of(data), code(client.getresp)) == (b"private", 226)
        assert node.metric("ftp_data_connections_refused") == 20


def test_commands_before_the_tls_handshake_are_never_executed(home):
    with Site(home) as node:
        injected = f"USER alice\r\nPASS {SECRET}\r\nMKD injected\r\n".encode()
        with closing(connect(node)) as client:
            client.sock.sendall(b"AUTH TLS\r\n" + injected)
            assert rest_of(client.sock) == b"234 Begin the handshake\r\n"
        with closing(connect(node)) as client:
            says(client, ("AUTH TLS", 234))
            client.sock.sendall(injected)
            assert rest_of(client.sock) == b""
        with connect(node, context=node.tls) as client:
            says(client, ("USER alice", 331))
            client.auth()
            says(client, ("PASS " + SECRET, 503))
        with node.client() as client:
            assert client.nlst() == []


def test_a_browser_that_is_sent_to_the_port_gets_nowhere(home):
    with Site(home) as node:
        for opening in b"POST / HTTP/1.1\r\n\r\nUSER alice\r\n", b"a" * 20_000:
            with closing(connect(node)) as client:
                client.sock.sendall(opening)
                assert [line[:3] for line in rest_of(client.sock).splitlines()] == [b"500"]
        node.tls.set_alpn_protocols(["x-filezilla-ftp", "ftp"])
        with node.client(True) as client:
            assert (client.sock.selected_alpn_protocol(), client.nlst()) == ("ftp", [])
        node.tls.set_alpn_protocols(["h2", "http/1.1"])
        with suppress(ssl.SSLError):
            assert node.client(True) is None


def test_slow_clients_are_sent_away(home):
    limits = [
        "--test-limit",
        "header-timeout=150s",
        "--test-limit",
        "body-timeout=200s",
        "--test-limit",
        "idle-timeout=300s",
    ]
    with Site(home, "--test-routes", *limits) as node, ThreadPoolExecutor(6) as pool:
        never_logs_in, never_shakes_hands = connect(node), connect(node)
        never_ends_a_line, is_idle, never_connects, drips_an_upload = [node.client() for _ in range(4)]
        says(never_shakes_hands, ("AUTH TLS", 234))
        says(never_connects, ("EPSV", 229), ("LIST", 150))
        drips = {
            never_logs_in.sock: b"NOOP\r\n",
            never_ends_a_line.sock: b"a",
            drips_an_upload.transfercmd("STOR a"): b"a",
        }
        ends = [pool.submit(rest_of, client.sock) for client in (never_logs_in, never_shakes_hands)]
        codes = [
            pool.submit(code, client.getresp)
            for client in (never_ends_a_line, is_idle, never_connects, drips_an_upload)
        ]

        def are_all_gone():
            for link, piece in drips.items():
                with suppress(OSError):
                    link.sendall(piece)
            node.advance_clock(10)
            return all(future.done() for future in ends + codes)

        until(are_all_gone, "a slow client stays", node, pause=0.02)
        assert [end.result().splitlines()[-1:] for end in ends] == [[b"421 Login timed out"], []]
        assert [future.result() for future in codes] == [421, 421, 425, 426]


def test_clients_that_do_not_read_hold_little_memory(home):
    def resident():
        with open(f"/proc/{node.process.pid}/status") as status:
            return int(re.search(r"RssAnon:\s+(\d+)", status.read())[1]) << 10

    with Site(home) as node, node.client() as client, closing(node.client()) as chatter:
        store(client, "a", CONTENT * 20)
        before = resident()
        readers = [node.client() for _ in range(8)]
        links = [reader.transfercmd("RETR a") for reader in readers]
        chatter.sock.settimeout(1)
        with suppress(TimeoutError):
            for _ in range(1000):
                chatter.sock.sendall(b"HELP\r\n" * 100_000)
            raise AssertionError("the node read 600 MB of commands whose replies nobody read")
        assert resident() - before < 32 << 20
        assert (rest_of(links[0]) == CONTENT * 20, code(readers[0].getresp)) == (True, 226)


def test_one_user_cannot_take_all_passive_ports(home):
    ports = free_ports(20)
    with Site(home, "--ftp-passive", f"{ports[0]}-{ports[-1]}") as node, ExitStack() as stack:
        clients = [stack.enter_context(closing(node.client(user="key", secret=node.alice))) for _ in range(20)]
        assert [code(client.sendcmd, "EPSV") for client in clients] == [229] * 10 + [425] * 10
        with node.client(user="key", secret=node.token("bob")) as bob:
            assert code(store, bob, "a", b"x") == 226
        clients[0].close()
        until(lambda: code(clients[-1].sendcmd, "EPSV") == 229, "a closed session keeps its port")


def test_transfers_that_never_begin_use_only_their_users_share_of_memory(home):
    with (
        Site(home, "--client-memory", "4MiB", "--max-value", "64KiB") as node,
        node.client(user="key", secret=node.token("bob")) as bob,
    ):
        with node.client() as client:
            store(client, "a", CONTENT[:200_000])
        for command in "STOR b", "RETR a", "LIST":
            with ExitStack() as stack:
                clients = [stack.enter_context(closing(node.client(user="key", secret=node.alice))) for _ in range(10)]
                codes = [client.sendcmd("EPSV") and code(client.sendcmd, command) for client in clients]
                assert (command, codes[0], codes[-1], code(store, bob, "a", CONTENT[:200_000])) == (
                    command,
                    150,
                    450,
                    226,
                )
            until(
                lambda: node.request("GET", "/metrics").json["client_memory"]["used_bytes"] < 100_000,
                "ended sessions hold memory",
            )


def test_ncftpls_lists_with_the_options_of_ls(home):
    with Site(home) as node, node.client() as client:
        store(client, "a", b"x")
        assert client.nlst("-CF") == ["a"]


def test_a_camera_that_changes_to_the_root_uploads_into_its_own_folder(home):
    with Site(home) as node, node.client() as client:
        client.cwd("/")
        store(client, "a.part", b"one")
        client.rename("a.part", "/a.jpg")
        assert (client.size("a.jpg"), client.mkd("monday"), client.nlst()) == (3, "/alice/monday", ["alice"])
        client.cwd("monday")
        store(client, "b.jpg", b"two")
        assert [fetch(client, "/alice/a.jpg"), fetch(client, "/alice/monday/b.jpg")] == [b"one", b"two"]
        with node.client(user="admin") as admin:
            assert admin.nlst("/alice") == ["a.jpg", "monday"]


def test_over_max_connections_a_client_gets_421(home):
    with Site(home, "--max-connections", "4") as node:
        clients = [ftplib.FTP() for _ in range(5)]
        assert [code(client.connect, "127.0.0.1", port_of(node), TIMEOUT_S) for client in clients][-1] == 421


def test_ipv6_works_in_both_modes_and_ipv4_on_the_same_listener(home):
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this machine has no IPv6")
    with Site(home, "--ftp", "[::]:0") as node:
        for host in "::1", "127.0.0.1":
            with connect(node, "alice", SECRET, host=host) as client:
                store(client, "a", host.encode())
                client.set_pasv(False)
                assert fetch(client, "a") == host.encode()
