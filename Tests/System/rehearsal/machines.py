"""The operator's machines, each with a node that has the settings of the production guide."""

import multiprocessing
import os
import re
import shutil
import ssl
import subprocess
import time
import zlib
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from harness import TOP, until
from harness.http1 import Connection, Origin
from harness.members import ADMIN, LONG_TIMEOUT_S, Member
from harness.node import Node, binary
from harness.subscribers import SIGNING_KEY, make_token

from .model import GROUP_USERS, KEEP, fill_entry, fill_rounds, filled

TOKEN_S = 86400
BACKEND = make_token("backend", TOKEN_S, needletail="backend", read=["inbox/*"], write=["inbox/*"])
OPERATOR = make_token("operator", TOKEN_S, needletail="admin")
RETENTION = "keep=50&keep_for=30d&ttl=30d"
PRODUCTION = {
    "ADMIN_PASSWORD": ADMIN,
    "JWT_SECRET": SIGNING_KEY,
    "NEEDLETAIL_TABLE_READ": "granted",
    "NEEDLETAIL_TABLE_WRITE": "granted",
    "NEEDLETAIL_QUOTA_BYTES": "16MiB",
    "NEEDLETAIL_RATE": "100/s,200",
    "NEEDLETAIL_CORS_ORIGIN": "https://app.example.com",
    "NEEDLETAIL_PUSH_CONTACT": "mailto:ops@example.com",
    # The one addition: the push service is on this machine.
    "NEEDLETAIL_PUSH_ALLOW": "127.0.0.0/8",
}
#: The entries of a kept folder expire after 30 days.
FOLDER_LIFE_S = 7 * 86400
#: A busy machine may need this long to start a full node, or for one command.
CHORE_TIMEOUT_S = 900


class Machine(Member):
    """`launcher` confines the node, and the commands that the operator runs beside it."""

    def __init__(self, number, folder, size, launcher=(), engine=None):
        # By default a node has one shard for each processor.
        shards = 1 if size.machine_bytes else 2
        super().__init__(
            number, [*launcher, binary(), *(["--engine", engine] if engine else [])], folder, shards=shards
        )
        self.launcher, self.certificates = launcher, f"{folder}/tls"
        self.tls = ssl.create_default_context(cafile=f"{self.certificates}/ca.pem")
        self.url = f"https://localhost:{self.port}"
        self.settings = {
            **PRODUCTION,
            "NEEDLETAIL_MAX_MEMORY": size.max_memory,
            "NEEDLETAIL_BANDWIDTH": size.bandwidth,
            "NEEDLETAIL_TLS_CERT": f"{self.certificates}/cert.pem",
            "NEEDLETAIL_TLS_KEY": f"{self.certificates}/key.pem",
        }
        self.environment = {**self.settings, "NEEDLETAIL_SIGNUP": None}
        if not engine:
            self.environment |= {"CLUSTER_SECRET": None, "NEEDLETAIL_TLS_ONLY": "1"}
        self.commands = []
        #: Whether the load balancer sends clients here. The processes of the clients share it.
        self.is_in_service = multiprocessing.get_context("fork").RawValue("b", False)
        self.start_count = multiprocessing.get_context("fork").RawValue("i", 0)

    @staticmethod
    def make_certificate(folder):
        """All machines in that folder share it."""
        subprocess.run([binary(), "cert", "--out", f"{folder}/tls"], check=True, capture_output=True)

    def origin(self, address="127.0.0.1"):
        return Origin(self, address, self.tls)

    def request(self, *arguments, **more):
        with closing(Connection(self.origin(), CHORE_TIMEOUT_S)) as connection:
            return connection.request(*arguments, **more)

    def enter_service(self):
        """Starts the node, and sends it clients once it is ready. Returns the seconds until then."""

        def is_ready():
            assert self.is_running, f"{self.name} ended with {self.process.returncode}"
            with suppress(OSError):
                return self.request("GET", "/ready").status == 200

        began = time.monotonic()
        self.start_count.value += 1
        self.start()
        until(is_ready, f"{self.name} does not become ready", seconds=CHORE_TIMEOUT_S, pause=0.05)
        self.is_in_service.value = True
        return time.monotonic() - began

    def leave_service(self):
        self.is_in_service.value = False
        self.drain()

    @contextmanager
    def running(self, *arguments, launcher=None, **more):
        """A command of `needletail`, with the node's settings. It must succeed."""
        environment = {"PATH": os.environ["PATH"], "SSL_CERT_FILE": f"{self.certificates}/ca.pem", **self.settings}
        argv = [*(self.launcher if launcher is None else launcher), binary(), *arguments]
        with subprocess.Popen(argv, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, **more) as command:
            self.commands.append(command)
            try:
                yield command
                command.output = b"".join(command.communicate(timeout=CHORE_TIMEOUT_S)).decode()
            finally:
                command.kill()
                self.commands.remove(command)
        assert command.returncode == 0, f"needletail {arguments} ended with {command.returncode}: {command.output}"

    def run(self, *arguments, **more):
        with self.running(*arguments, **more) as command:
            pass
        return command.output

    def status(self, timeout_s=LONG_TIMEOUT_S):
        environment = {"SSL_CERT_FILE": f"{self.certificates}/ca.pem"}
        argv = [binary(), "status", self.url]
        return subprocess.run(argv, env=environment, capture_output=True, text=True, timeout=timeout_s).stdout

    def data_bytes(self):
        return self.request("GET", "/metrics", token=OPERATOR).json["data_bytes"]

    def take_peak_bytes(self):
        """The most memory that the node, its NATS server and the operator's commands have had since the last call."""
        pids = [process.pid for process in [self.process, *self.commands] if process] + [self.engine_pid()]
        total = 0
        for pid in filter(None, pids):
            # A process that has ended has no such line.
            with suppress(OSError, TypeError):
                total += 1024 * int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1])
                Path(f"/proc/{pid}/clear_refs").write_text("5")
        return total


def filled_folder(inboxes):
    """The directory of a stopped node with full inboxes. It is made once, and kept for further runs."""
    contents = zlib.crc32(repr([RETENTION, GROUP_USERS, *map(filled, range(32))]).encode())
    folder = Path(TOP, ".build", "rehearsal", f"{inboxes}-{contents:08x}")
    if folder.exists() and time.time() - folder.stat().st_mtime < FOLDER_LIFE_S:
        return folder
    partial = f"{folder}.partial"
    for old in folder, partial:
        shutil.rmtree(old, ignore_errors=True)
    folder.parent.mkdir(parents=True, exist_ok=True)
    with Node(binary(), partial, "--max-memory", "8GiB", env=PRODUCTION) as node:
        fill(node.wait_ready(), inboxes // GROUP_USERS)
        node.timeout_s = CHORE_TIMEOUT_S
        until(
            lambda: node.request("POST", "/admin/snapshot", token=OPERATOR).status == 200,
            "no snapshot begins",
            seconds=CHORE_TIMEOUT_S,
            pause=1,
        )
        node.drain()
    os.rename(partial, folder)
    return folder


def fill(node, groups):
    """All inboxes grow side by side, as they do in life."""
    backends = 3

    def send_share(backend):
        with closing(Connection(node, LONG_TIMEOUT_S)) as http:
            for number in range(2 * KEEP):
                for group in range(backend, groups, backends):
                    if number < fill_rounds(group):
                        name, value = fill_entry(group, number)
                        keys = [str(group * GROUP_USERS + user) for user in range(GROUP_USERS)]
                        path, body = f"/inbox/append?{RETENTION}&id={name}", {"keys": keys, "value": value}
                        reply = http.expect(200, "POST", path, body, BACKEND)
                        assert b'"errors":{}' in reply.body, reply.json["errors"]

    with ThreadPoolExecutor(backends) as threads:
        list(threads.map(send_share, range(backends)))
