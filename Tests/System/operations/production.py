#!/usr/bin/env python3
"""Plays docs/guides/production.md in a clean Debian root, as a user with sudo: once with certbot, once with Caddy.

The root has a network of its own. pebble stands in for Let's Encrypt, and the program `systemctl` beside this one for systemd.
"""
import os
import pathlib
import re
import shlex
import shutil
import subprocess
import sys
from contextlib import contextmanager

sys.path[0] += "/.."
sys.path.append(sys.path[0] + "/documentation")
from harness import TOP, Failure, until
from harness.run import binary, case, main, need, same
from pages import blocks, is_alike, steps

PAGE = pathlib.Path(TOP, "docs/guides/production.md").read_text()
SITE = "https://live.example.com"
BACKUPS = "/var/backups/needletail"
PATIENCE_S = 120

#: What a rented machine has, and the authority. The page's own packages are only downloaded.
PREPARE = """
apt-get update
apt-get install -y --no-install-recommends sudo openssl ca-certificates python3 iproute2 pebble
apt-get install -y --download-only curl $WAY /tmp/0.0.1/*.deb
useradd --create-home --home-dir /srv/reader reader
echo 'reader ALL=NOPASSWD: ALL' >/etc/sudoers.d/reader
cp /tmp/0.0.1/*.deb /srv/reader
echo "127.0.0.1 localhost live.example.com $(hostname)" >/etc/hosts
echo 'Acquire::Retries 0;' >/etc/apt/apt.conf.d/90offline
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=pebble -addext subjectAltName=DNS:localhost \
    -keyout /etc/pebble.key -out /usr/local/share/ca-certificates/pebble.crt
update-ca-certificates
echo '{"pebble": {"listenAddress": "127.0.0.1:14000", "managementListenAddress": "127.0.0.1:15000", "httpPort": 80, "tlsPort": 443,
    "certificate": "/usr/local/share/ca-certificates/pebble.crt", "privateKey": "/etc/pebble.key"}}' >/etc/pebble.json
mkdir -p /etc/letsencrypt
printf '%s\\n' 'server = https://localhost:14000/dir' 'email = ops@example.com' agree-tos non-interactive >/etc/letsencrypt/cli.ini
echo 'DPkg::Options:: --force-confold;' >/etc/apt/apt.conf.d/90keep
"""

#: The shell is the first process: it collects orphans, and all others end with it.
BOOT = """
ip link set lo up
PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0 pebble -config /etc/pebble.json >/var/log/pebble.log 2>&1 &
echo $$
while :; do sleep 1000 & wait $!; done
"""
TRUST = """
import urllib.request
urllib.request.urlretrieve("https://localhost:15000/roots/0", "/usr/local/share/ca-certificates/issuer.crt")
"""
VARIABLES = {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin", "DEBIAN_FRONTEND": "noninteractive", "LC_ALL": "C.UTF-8"}


def run(*words, **more):
    ran = subprocess.run(words, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, **more)
    if ran.returncode:
        raise Failure(f"{words[-1]}\nended with {ran.returncode}:\n{ran.stdout[-3000:]}")
    return ran.stdout.strip()


class Machine:
    def __init__(self, root, pid):
        self.root, self.pid = root, pid

    def do(self, command):
        """Runs in the reader's home. Variables stay for the next command."""
        return run("nsenter", "--target", str(self.pid), "--net", "--mount", "--pid", "chroot", "--userspec=reader:reader", self.root,
                   "bash", "-eo", "pipefail", "-c",
                   f"cd; touch .variables; . .variables; trap 'declare -p BACKEND >.variables 2>/dev/null || true' EXIT\n{command}",
                   env={**VARIABLES, "HOME": "/srv/reader"}, timeout=600)

    def eventually(self, command, wanted=""):
        last = None

        def holds():
            nonlocal last
            try:
                last = self.do(command)
                return not wanted or is_alike(last, wanted)
            except Failure as failure:
                last = failure
        try:
            until(holds, "", seconds=PATIENCE_S, pause=0.3)
        except Failure:
            raise Failure(f"{command}\n--- wanted\n{wanted}\n--- found\n{last}") from None
        return last

    def play(self, heading):
        section = re.search(rf"^##+ {heading}\n(.*?)(?=^##|\Z)", PAGE, re.M | re.S)[1]
        for language, block, _, _ in blocks(section):
            if language == "sh":
                self.do(block)
            elif language == "console":
                # A reader types more slowly than a service starts.
                for command, wanted in steps(block):
                    self.eventually(command, wanted) if wanted else self.do(command)

    def append(self, text):
        return self.do(f"""curl -sSf --json '{{"value":"{text}"}}' -H "Authorization: Bearer $BACKEND" {SITE}/inbox/append/7""")

    def listen(self):
        """curl never connects again, so all that it prints came over one connection."""
        self.do(f"""curl -sN -H "Authorization: Bearer $(sudo needletail token --sub 7 --read inbox/7)" \
            '{SITE}/inbox/subscribe/7?from=start' >heard 2>&1 &""")
        self.hears("Hello")

    def hears(self, text):
        return self.eventually("cat heard", f"…{text}…")

    def code(self, path):
        return self.do(f"curl -s -o /dev/null -w '%{{http_code}}' {SITE}{path}")

    def backups(self):
        return self.do(f"sudo ls {BACKUPS}").split()


@contextmanager
def rented(home, way):
    need(os.geteuid() == 0 and shutil.which("debootstrap"), "root and debootstrap")
    root = home + "/root"
    run(TOP + "/deploy/clean-root", "bookworm", root)
    for version in ["0.0.1", "0.0.2"]:
        run(TOP + "/deploy/package", f"{root}/tmp/{version}", os.path.dirname(binary()),
            env={**os.environ, "VERSION": version, "ONLY_DEB": "1", "DPKG_DEB_COMPRESSOR_LEVEL": "0"})
    # sudo needs a root that allows setuid, wherever the temporary folder is.
    enter = ["sh", "-ec", 'mount --bind "$0" "$0"; mount -o remount,bind,suid,exec "$0"; mount --rbind /dev "$0/dev"; '
             'mount -t proc proc "$0/proc"; exec chroot "$0" bash -ec "$1"', root]
    apart = ["unshare", "--mount", "--pid", "--kill-child"]
    run(*apart, *enter, PREPARE, env={**VARIABLES, "WAY": way})
    shutil.copy(os.path.dirname(os.path.abspath(__file__)) + "/systemctl", root + "/usr/sbin")
    with subprocess.Popen([*apart, "--net", *enter, BOOT], env=VARIABLES, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as boot:
        try:
            same(boot.stdout.readline(), b"1\n")
            machine = Machine(root, int(pathlib.Path(f"/proc/{boot.pid}/task/{boot.pid}/children").read_text()))
            machine.eventually(f"sudo python3 -c {shlex.quote(TRUST)} && sudo update-ca-certificates")
            yield machine
        except Failure:
            for log in pathlib.Path(root, "var/log").glob("*.service.log"):
                shutil.copy(log, home)
            raise
        finally:
            boot.kill()


def back_up_and_restore(machine):
    machine.play("Back up")
    first, = machine.backups()
    old = [f"2020-01-0{day}T030000Z.backup" for day in range(1, 8)]
    machine.do(f"cd /; sudo sh -c 'cd {BACKUPS}; touch {' '.join(old)} mine.backup'; sleep 1")
    machine.append("In the evening")
    machine.do("sudo systemctl fire needletail-backup.timer")
    kept = machine.backups()
    same((len(kept), kept[:6], kept[-1]), (8, [*old[2:], first], "mine.backup"))
    yield "the timer's backup replaces the oldest", None

    future = " ".join(f"2999-01-0{day}T030000Z.backup" for day in range(1, 8))
    machine.do(f"cd /; sudo sh -c 'cd {BACKUPS}; touch {future}'; sleep 1; sudo systemctl fire needletail-backup.timer")
    machine.do(f"cd /; sudo sh -c 'cd {BACKUPS}; rm {future}'")
    before, kept = kept, machine.backups()
    same((len(kept), kept[:6]), (8, before[1:7]))
    yield "backups from a clock that was ahead replace no others", None

    machine.append("In the morning")
    machine.do("sudo systemctl stop needletail; if sudo systemctl fire needletail-backup.timer; then false; fi")
    same(machine.backups(), kept)
    yield "a backup that fails deletes nothing", None

    machine.play("Restore")
    machine.eventually("sudo needletail status")
    machine.eventually(f"curl -sf {SITE}/ready")
    machine.listen()
    machine.append("After the restore")
    same(re.findall(r"In the \w+", machine.hears("After the restore")), ["In the evening"])
    yield "last night's backup is restored, and the backend's token is still good", None


@case
def with_certbot(home):
    with rented(home, "certbot") as machine:
        for heading in ["Install", "Settings", "With certbot", "Start"]:
            machine.play(heading)
        same([machine.code(path) for path in ["/inbox/key/7", "/dashboard"]], ["401", "200"])
        yield "certbot gets a certificate, and the backend writes over HTTPS", None

        machine.listen()
        served = "openssl s_client -connect live.example.com:443 -verify_return_error </dev/null 2>/dev/null | openssl x509 -noout -serial"
        before = machine.do(served)
        machine.do("sudo certbot renew --force-renewal --no-random-sleep-on-renew")
        after = machine.do("sudo openssl x509 -noout -serial -in /etc/letsencrypt/live/live.example.com/cert.pem")
        same(after != before, True)
        machine.eventually(served, after)
        machine.append("After the renewal")
        machine.hears("After the renewal")
        yield "a renewed certificate is served, and the listener stays", None

        yield from back_up_and_restore(machine)

        # With this folder, the package's scripts take systemd for running.
        node = machine.do("sudo mkdir -p /run/systemd/system; rm *.deb; cp /tmp/0.0.2/*.deb .; cat /run/needletail.service")
        machine.play("Upgrade")
        machine.eventually("sudo needletail status")
        same(machine.do("cat /run/needletail.service") != node, True)
        machine.listen()
        machine.hears("After the restore")
        yield "an upgrade restarts the node, which has its data", None

        rules = machine.do("cat " + re.search(r"rule_files: \[(.*)\]", PAGE)[1])
        metrics = machine.do(f"curl -sSf -H 'Accept: text/plain' {SITE}/metrics")
        for name in ["needletail_last_backup_time_seconds", "needletail_certificate_expiry_time_seconds"]:
            same((name in rules, f"\n{name} 1" in metrics or f"\n{name} 2" in metrics), (True, True))
        yield "Prometheus' target has the metrics of the package's rules", None

        kept = machine.backups()
        machine.do("sudo apt purge -y needletail; [ ! -e /etc/needletail ]; [ ! -e /run/needletail-backup.timer ]")
        same(machine.backups(), kept)
        yield "a purge keeps the backups", None


@case
def with_caddy(home):
    with rented(home, "caddy") as machine:
        # Under systemd, Caddy's package starts it.
        machine.play("Install")
        machine.do(r"""sudo apt install -y caddy
            sudo sed -i '1i {\n acme_ca https://localhost:14000/dir\n}' /etc/caddy/Caddyfile
            sudo systemctl start caddy""")
        machine.eventually("curl -sf localhost:2019/config/")
        for heading in ["Settings", "With Caddy", "Start"]:
            machine.play(heading)
        machine.listen()
        machine.append("At once")
        machine.hears("At once")
        same([machine.code(path) for path in ["/inbox/key/7", "/ready", "/metrics"]], ["401", "200", "404"])
        machine.do("curl -sSf 127.0.0.1:6660/metrics")
        yield "Caddy gets a certificate, passes events on, and hides the metrics", None

        yield from back_up_and_restore(machine)


main()
