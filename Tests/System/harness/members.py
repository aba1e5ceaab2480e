"""Members of a cluster as child processes, each in a network namespace of its own where that is allowed."""

import os
import re
import shutil
import signal
import subprocess
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress

from . import resp, until
from .node import Server, freeze, test_settings
from .ports import free_port
from .small_disk import Mount

ADMIN = "the operator's secret"
# An election takes up to 9 s, and TCP needs as long to notice that a partition has ended.
LONG_TIMEOUT_S = 120
DISK_MB = 2000
# A node does not free its memory when it ends. A sanitizer would report that as a leak.
ENVIRONMENT = {
    "NEEDLETAIL_SIGNUP": "open",
    "ADMIN_PASSWORD": ADMIN,
    "NEEDLETAIL_RATE": "1000000/s,1000000",
    "CLUSTER_SECRET": "a secret of the tests",
    "ASAN_OPTIONS": "detect_leaks=0",
}


def run(command):
    subprocess.run(command, shell=True, check=True)


def end_process(process):
    with process:
        process.kill()


def parallel_map(work, things):
    with ThreadPoolExecutor(len(things)) as pool:
        return list(pool.map(work, things))


def eventually(condition, what):
    def holds():
        with suppress(OSError):
            return condition()

    return until(holds, what, seconds=LONG_TIMEOUT_S, pause=0.05)


class Member(Server):
    """It runs from `start` on. Its log has all runs, and the last one begins at `run_start`."""

    timeout_s = LONG_TIMEOUT_S

    def __init__(self, number, command, folder, has_network=False, disk_kind=None, shards=None):
        self.name = f"node{number}"
        self.directory = os.path.join(folder, self.name)
        self.log_path, self.disk, self.environment = self.directory + ".log", None, {}
        if disk_kind:
            with suppress(OSError, subprocess.CalledProcessError):
                os.mkdir(self.directory + ".disk")
                self.disk = Mount(self.directory + ".disk", disk_kind, DISK_MB)
                self.directory = os.path.join(self.disk.path, "data")
        self.command = [*command, "--shards", str(shards or number % 3 + 1), "--node-id", self.name]
        self.host, self.port = "127.0.0.1", free_port()
        self.process = self.network = None
        self.inside = ""
        #: The members that it joins at each start.
        self.seeds = []
        if has_network:
            # It keeps the namespace, and ends when this member is forgotten.
            self.network = subprocess.Popen(
                ["unshare", "-n", "sh", "-c", "echo; exec cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE
            )
            weakref.finalize(self, end_process, self.network)
            self.network.stdout.readline()
            self.host, self.inside = f"10.66.0.{number}", f"nsenter -n -t {self.network.pid}"
            run(
                f"ip link add v{number} type veth peer name eth0 netns {self.network.pid}"
                f" && ip link set v{number} master hub up && {self.inside} sh -c 'ip link set lo up"
                f" && ip addr add {self.host}/24 dev eth0 && ip link set eth0 up'"
            )

    @property
    def address(self):
        return f"{self.host}:{self.port}"

    @property
    def is_running(self):
        return self.process.poll() is None

    def start(self, member=None, *options):
        """A variable that `environment` sets to None is left out."""
        listen = f"{'0.0.0.0' if self.network else self.host}:{self.port}"
        seeds = [member] if member else self.seeds
        join = [",".join(one.address for one in seeds)] if seeds else []
        environment = {"PATH": os.environ["PATH"], **test_settings, **ENVIRONMENT, **self.environment}
        self.run_start = len(self.log())
        self.launch(
            [*self.inside.split(), *self.command, "--dir", self.directory, *options, listen, *join],
            {name: value for name, value in environment.items() if value is not None},
        )
        return self

    def wait_ready(self):
        def is_ready():
            if not self.is_running:
                raise AssertionError(f"{self.name} ended with {self.process.returncode}")
            return self.request("GET", "/ready").status == 200

        eventually(is_ready, f"{self.name} does not become ready")
        return self

    def expect_exit(self, text):
        """This run ends with code 1, and its log contains `text`."""
        if (code := self.process.wait(LONG_TIMEOUT_S)) != 1 or text not in self.log()[self.run_start :]:
            raise AssertionError(f"{self.name} ended with {code}, and should end with 1 and say: {text}")

    def signal(self, number):
        """Sends a signal to the node and its engine, as if it hit their machine. Returns the engine's pid."""
        if not self.process:
            return None
        engine = self.signal_engine(number)
        self.process.send_signal(number)
        return engine

    def freeze_machine(self):
        """Returns when neither the node nor its engine can answer any more. `signal(SIGCONT)` wakes both."""
        if engine := self.engine_pid():
            freeze(engine)
        self.freeze()

    def signal_engine(self, number):
        """Returns the engine's pid, or None if it does not run."""
        if engine := self.engine_pid():
            with suppress(OSError):
                os.kill(engine, number)
                return engine
        return None

    def engine_pid(self):
        with suppress(OSError, ValueError), open(self.directory + "/engine/engine.pid") as file:
            engine = int(file.read())
            with open(f"/proc/{engine}/cmdline") as command:
                if self.directory in command.read():
                    return engine
        return None

    def kill(self):
        self.signal(signal.SIGKILL)
        if self.process:
            self.process.wait()

    def wipe(self):
        self.kill()
        shutil.rmtree(self.directory, ignore_errors=True)

    def cut_power(self):
        # A sync that meets the end of the file system may report success, so the processes stop first.
        engine = self.signal(signal.SIGSTOP)
        self.disk.cut_power()
        if engine:
            os.kill(engine, signal.SIGKILL)
        self.kill()
        self.disk.unmount()
        self.disk.mount()

    @contextmanager
    def full_disk(self):
        """The tmpfs shrinks first, so that its ballast takes little memory. What a snapshot frees is taken again."""
        self.resize_disk((shutil.disk_usage(self.disk.path).used >> 20) + 32)
        ends = threading.Event()

        def fill():
            with open(os.path.join(self.disk.path, "ballast"), "wb", 0) as ballast:
                while not ends.wait(0.01):
                    with suppress(OSError):
                        while True:
                            ballast.write(bytes(1 << 20))

        filler = threading.Thread(target=fill)
        filler.start()
        try:
            yield
        finally:
            ends.set()
            filler.join()
            self.disk.free()
            self.resize_disk(DISK_MB)

    def resize_disk(self, megabytes):
        run(f"mount -o remount,size={megabytes}m {self.disk.path}")

    def cut(self, others, verb="add"):
        for other in others:
            run(
                f"{self.inside} ip route {verb} blackhole {other.host}"
                f" && {other.inside} ip route {verb} blackhole {self.host}"
            )

    def expect(self, status, *arguments, **more):
        reply = self.request(*arguments, **more)
        if reply.status != status:
            raise AssertionError(f"{self.name} answered {arguments[:2]} with {reply}, not {status}")
        return reply

    def connect(self):
        """The admin's connection."""
        return Redis(self)

    def redis(self, *arguments):
        with closing(self.connect()) as redis:
            return redis(*arguments)

    def alive_count(self):
        return self.request("GET", "/stats").json["cluster"]["alive"]

    def peak_mib(self):
        """The most memory that the node has had since the last call."""
        with (
            open(f"/proc/{self.process.pid}/status") as status,
            open(f"/proc/{self.process.pid}/clear_refs", "w") as reset,
        ):
            peak = int(status.read().split("VmHWM:")[1].split()[0]) >> 10
            reset.write("5")
        return peak

    def map(self):
        return self.request("GET", "/membership?map=1").json

    def status(self, timeout_s=LONG_TIMEOUT_S):
        """What `needletail status` prints."""
        return subprocess.run(
            [self.command[0], "status", f"http://{self.address}"], capture_output=True, text=True, timeout=timeout_s
        ).stdout

    def received(self):
        """The bytes that the node's own process has read from its open sockets."""
        text = subprocess.run(
            [*self.inside.split(), "ss", "-tinpHO"], capture_output=True, text=True, check=True
        ).stdout
        return sum(
            int(count)
            for line in text.splitlines()
            if f"pid={self.process.pid}," in line
            for count in re.findall(r"bytes_received:(\d+)", line)
        )

    def metric(self, name):
        lines = self.request("GET", "/metrics", headers=["Accept: text/plain"]).body.decode().splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.split()[0].split("{")[0] == "needletail_" + name)


class Redis(resp.Redis):
    def __init__(self, node):
        super().__init__(node, LONG_TIMEOUT_S)
        self("AUTH", ADMIN)


def log_in(node, name, secret="a secret"):
    return node.expect(200, "POST", f"/auth/{name}", {"secret": secret}).json["token"]


def await_replication(nodes):
    """Waits until every node sees all others and has applied their changes."""
    for node in nodes:
        eventually(
            lambda: node.alive_count() == len(nodes) == node.redis("WAIT", len(nodes) - 1, 1000) + 1,
            f"the changes of {node.name} do not reach all others",
        )
