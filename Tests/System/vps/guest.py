"""A small VPS under software emulation: Debian 12, one processor without SSE4.2, 1 GB, no swap, and no way out.

Programs run ten to several hundred times slower there than on the host, so its times mean nothing.
"""

import hashlib
import json
import pathlib
import re
import shutil
import socket
import subprocess
from contextlib import contextmanager

from documentation.pages import blocks, is_alike, steps
from harness import TOP, until
from harness.ports import free_port

HERE = pathlib.Path(__file__).resolve().parent
KEPT = pathlib.Path(TOP, ".build/vps")
TIMEOUT_S = 600
COMMAND_S_MAX = 1800
#: The second half only saves time: the emulator translates code again at each new address, and clears memory slowly.
KERNEL_OPTIONS = (
    "root=/dev/vda rw console=ttyS0 net.ifnames=0 quiet norandmaps init_on_alloc=0 transparent_hugepage=never"
)
#: The variables that a guide sets in one command, and uses in a later one.
PROLOGUE = """set -eo pipefail
[ ! -e ~/.variables ] || . ~/.variables
trap 'declare -p BACKEND ADMIN_PASSWORD CLUSTER_SECRET >~/.variables 2>/dev/null || true' EXIT
"""


def run(*arguments, stdin=subprocess.DEVNULL, name=None, **more):
    ran = subprocess.run(
        arguments, stdin=stdin, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace", **more
    )
    if ran.returncode:
        raise AssertionError(f"{name or arguments[0]}\nended with {ran.returncode}:\n{ran.stdout[-3000:]}")
    return ran.stdout.strip()


def section(page, heading):
    """The fenced blocks under a heading, as (language, text)."""
    text = pathlib.Path(TOP, page).read_text()
    below = re.search(rf"^#+ {heading}\n(.*?)(?=^##|\Z)", text, re.M | re.S)[1]
    return [(language, block) for language, block, _, _ in blocks(below)]


def base_disk():
    """The folder of the disk, which is made again when its recipe or the image's packages change."""
    packages = re.search(r"apt-get install.*\n.*", pathlib.Path(TOP, "Dockerfile").read_text())[0]
    recipe = (HERE / "build-disk").read_text() + packages
    folder = KEPT / ("disk-" + hashlib.sha256(recipe.encode()).hexdigest()[:12])
    if not folder.exists():
        print("making the guest's disk, which takes some minutes", flush=True)
        for outdated in KEPT.glob("disk-" + "?" * 12):
            shutil.rmtree(outdated)
        KEPT.mkdir(parents=True, exist_ok=True)
        run(HERE / "build-disk", folder)
    return folder


class Guest:
    def __init__(self, home, key, port, monitor):
        self.home, self.monitor = home, monitor
        self.states = {}
        # A login costs a second of processor time, so commands share one connection.
        settings = [
            "BatchMode=yes",
            "LogLevel=error",
            "ConnectTimeout=20",
            "StrictHostKeyChecking=no",
            "UserKnownHostsFile=/dev/null",
            "ControlMaster=auto",
            f"ControlPath={home}/ssh",
            "ControlPersist=10m",
            "KexAlgorithms=curve25519-sha256",
        ]
        self.ssh = [
            "ssh",
            "-F",
            "none",
            "-i",
            key,
            "-p",
            str(port),
            *("-o" + each for each in settings),
            "debian@127.0.0.1",
        ]

    def do(self, command, stdin=subprocess.DEVNULL):
        """Runs in the home of a user who may use sudo and Docker. Any command that fails is a failure."""
        return run(*self.ssh, PROLOGUE + command, stdin=stdin, name=command, timeout=COMMAND_S_MAX)

    def fails(self, command):
        return self.do(f"if {command}; then echo 'this should have failed'; exit 1; fi")

    def eventually(self, command, wanted=""):
        last = None

        def holds():
            nonlocal last
            try:
                last = self.do(command)
                return not wanted or is_alike(last, wanted)
            except AssertionError as failure:
                last = failure

        try:
            until(holds, "", seconds=TIMEOUT_S, pause=2)
        except AssertionError:
            raise AssertionError(f"{command}\n--- wanted\n{wanted}\n--- found\n{last}") from None
        return last

    def play(self, page, heading, waits=False):
        """Runs the commands under a heading as they are printed. With `waits`, it repeats one until its output is the page's."""
        for language, block in section(page, heading):
            for command, wanted in steps(block) if language == "console" else [(block, "")]:
                found = self.eventually(command, wanted) if waits and wanted else self.do(command)
                if wanted and not is_alike(found, wanted):
                    raise AssertionError(f"{command}\n--- wanted\n{wanted}\n--- found\n{found}")

    def put(self, source, dest):
        with open(source, "rb") as file:
            self.do(f"cat >{dest}", stdin=file)

    def reboot(self):
        boot = "cat /proc/sys/kernel/random/boot_id"
        before = self.do(boot)
        self.do("sudo systemd-run --on-active=1 --timer-property=AccuracySec=1 systemctl reboot")
        self.log_out()
        self.eventually(f'[ "$({boot})" != {before} ]')

    def log_out(self):
        subprocess.run([*self.ssh, "-O", "exit"], capture_output=True)

    def become(self, state):
        """`state` is a function that sets the guest up. It runs once, and later calls return to a snapshot of memory and disk."""
        name = state.__name__
        if name not in self.states:
            self.states[name] = False
            state(self)
            self.snapshot("savevm", name)
            self.states[name] = True
        elif self.states[name]:
            self.snapshot("loadvm", name)
        else:
            raise AssertionError(f'the state "{name}" could not be reached; see above')

    def snapshot(self, verb, name):
        self.log_out()
        error = self.ask_qemu("human-monitor-command", {"command-line": f"{verb} {name}"})
        if error:
            raise AssertionError(f"{verb}: {error}")

    def ask_qemu(self, command, arguments):
        print(json.dumps({"execute": command, "arguments": arguments}), file=self.monitor, flush=True)
        for reply in map(json.loads, self.monitor):
            if "error" in reply:
                raise AssertionError(f"qemu: {reply}")
            if "return" in reply:
                return reply["return"]
        raise AssertionError("qemu has ended")


@contextmanager
def booted(home, *qemu_options):
    """The guest writes to an overlay in `home`, so the base disk stays as it was made."""
    base, port = base_disk(), free_port()
    run("qemu-img", "create", "-f", "qcow2", "-F", "raw", "-b", base / "disk", home + "/overlay")
    ours, theirs = socket.socketpair()
    command = [
        "setpriv",
        "--pdeathsig",
        "KILL",
        "qemu-system-x86_64",
        "-accel",
        "tcg",
        "-cpu",
        "qemu64",
        "-m",
        "1024",
        "-nodefaults",
        "-display",
        "none",
        *qemu_options,
        "-kernel",
        base / "vmlinuz",
        "-initrd",
        base / "initrd.img",
        "-append",
        KERNEL_OPTIONS,
        "-drive",
        f"file={home}/overlay,if=virtio,cache=unsafe",
        "-device",
        "virtio-rng-pci",
        "-nic",
        f"user,model=virtio-net-pci,restrict=on,hostfwd=tcp:127.0.0.1:{port}-:22",
        "-serial",
        f"file:{home}/console.log",
        "-chardev",
        f"socket,id=monitor,fd={theirs.fileno()}",
        "-mon",
        "monitor,mode=control",
    ]
    with ours, subprocess.Popen(command, stdin=subprocess.DEVNULL, pass_fds=[theirs.fileno()]) as qemu:
        theirs.close()
        try:
            guest = Guest(home, base / "key", port, ours.makefile("rw"))
            guest.ask_qemu("qmp_capabilities", {})
            yield guest
        finally:
            qemu.kill()
