#!/usr/bin/env python3
"""One large file up and down by FTP, with curl, beside vsftpd: the rate, the node's memory, and small GETs meanwhile.

  bench-scripts/ftp.py [plain] [tls]      plain alone is the default

  NEEDLETAIL    the binary                                               (.build/release/needletail)
  MEGABYTES     the size of the file; $TMPDIR needs four times as much   (1024)
  ROUNDS        the two servers take turns, and the median stands        (3)

It needs root, for vsftpd. Memory is how far the node's resident peak rises above its resting size. A Python
process sends a GET to the node every millisecond, also while vsftpd works: that line shows what the machine alone
makes a client wait. The exit status is 3 if a figure of plain FTP misses its bar.
"""

import hashlib
import multiprocessing
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import closing, suppress
from statistics import median

from harness import until
from harness.ftp import OPTIONS, make_certificate, port_of
from harness.http1 import Connection
from harness.node import Node, Server, find_binary
from harness.ports import free_port

BINARY = find_binary(os.environ.get("NEEDLETAIL"))
MEGABYTES = int(os.environ.get("MEGABYTES", 1024))
ROUNDS = int(os.environ.get("ROUNDS", 3))
SECRET = "the operator's"
RATIO_MIN, MEMORY_MB_MAX, P99_MS_MAX = 0.7, 32, 5


def start_vsftpd(home):
    os.makedirs(home + "/top/in")
    os.mkdir(home + "/empty")
    os.chmod(home, 0o755)
    shutil.chown(home + "/top/in", "ftp")
    port = free_port()
    settings = dict(
        listen="YES",
        listen_address="127.0.0.1",
        listen_port=port,
        anon_root=home + "/top",
        secure_chroot_dir=home + "/empty",
        anonymous_enable="YES",
        write_enable="YES",
        anon_upload_enable="YES",
        anon_other_write_enable="YES",
        anon_umask="022",
        seccomp_sandbox="NO",
        isolate="NO",
        isolate_network="NO",
        ssl_enable="YES",
        allow_anon_ssl="YES",
        require_ssl_reuse="NO",
        ssl_ciphers="HIGH",
        rsa_cert_file=home + "/cert.pem",
        rsa_private_key_file=home + "/key.pem",
    )
    with open(home + "/vsftpd.conf", "w") as file:
        file.writelines(f"{name}={value}\n" for name, value in settings.items())
    return Server([shutil.which("vsftpd") or "/usr/sbin/vsftpd", home + "/vsftpd.conf"], home + "/vsftpd.log", port)


def listens(server):
    with socket.socket() as link:
        return link.connect_ex((server.host, server.port)) == 0


def probe(node, pipe):
    with suppress(PermissionError):
        os.nice(-20)
    waits = []
    with closing(Connection(node)) as http:
        pipe.send(None)
        while not pipe.poll(0.001) or not waits:
            began = time.perf_counter()
            http.expect(200, "GET", f"/default/key/{len(waits) % 16}")
            waits.append(time.perf_counter() - began)
    pipe.send(sorted(waits)[len(waits) * 99 // 100] * 1000)


def measure(node, command):
    """Megabytes a second, and the 99th percentile of the GETs in milliseconds."""
    os.sync()
    ours, theirs = multiprocessing.Pipe()
    prober = multiprocessing.get_context("fork").Process(target=probe, args=(node, theirs), daemon=True)
    prober.start()
    ours.recv()
    began = time.perf_counter()
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    seconds = time.perf_counter() - began
    ours.send(None)
    p99 = ours.recv()
    prober.join()
    return MEGABYTES / seconds, p99


def memory_mb(node, field):
    with open(f"/proc/{node.process.pid}/status") as status:
        return int(re.search(field + r":\s+(\d+)", status.read())[1]) / 1024


def compare(home, node, vsftpd, is_secure, digest):
    """Prints the figures, and says whether they hold."""
    curl = ["curl", "-sS", "--cacert", home + "/ca.pem", *["--ssl-reqd"] * is_secure]
    servers = {
        "needletail": [*curl, "-u", f"admin:{SECRET}", f"ftp://127.0.0.1:{port_of(node)}/file"],
        "vsftpd": [*curl, f"ftp://127.0.0.1:{vsftpd.port}/in/file"],
    }
    resting = memory_mb(node, "VmRSS")
    # The peak begins anew: a password's hash has raised it.
    with open(f"/proc/{node.process.pid}/clear_refs", "w") as file:
        file.write("5")
    found = {}
    for _ in range(ROUNDS):
        for name, command in servers.items():
            # Neither server spends its time on removing the last round's file.
            subprocess.run(
                [*command[:-1], "-Q", "*DELE " + ("in/file" if name == "vsftpd" else "file"), command[-1][:-4]],
                check=True,
                stdout=subprocess.DEVNULL,
            )
            for way, more in ("up", ["-T", home + "/file"]), ("down", []):
                found.setdefault((way, name), []).append(measure(node, command + more))
    with subprocess.Popen(servers["needletail"], stdout=subprocess.PIPE) as download:
        if hashlib.file_digest(download.stdout, "sha256").digest() != digest:
            raise AssertionError("the file came back with other bytes")
    grown = memory_mb(node, "VmHWM") - resting
    holds = grown < MEMORY_MB_MAX
    print(
        f"{'TLS' if is_secure else 'plain'}, {MEGABYTES} MB: memory rose by {grown:.1f} MB (bar {MEMORY_MB_MAX}) from {resting:.1f}"
    )
    for way in "up", "down":
        (rate, p99), (peer_rate, peer_p99) = (
            [median(figures) for figures in zip(*found[way, name])] for name in servers
        )
        print(
            f"  {way:4} {rate:6.0f} MB/s, vsftpd {peer_rate:6.0f}: {rate / peer_rate:.2f} (bar {RATIO_MIN});"
            f" GET p99 {p99:.2f} ms (bar {P99_MS_MAX}), beside vsftpd {peer_p99:.2f}"
        )
        holds &= rate / peer_rate >= RATIO_MIN and p99 < P99_MS_MAX
    return holds or is_secure


def main():
    with tempfile.TemporaryDirectory() as home:
        piece, digest = os.urandom(1 << 20), hashlib.sha256()
        with open(home + "/file", "wb") as file:
            for _ in range(MEGABYTES):
                file.write(piece)
                digest.update(piece)
        options = *OPTIONS, *make_certificate(BINARY, home)
        with (
            Node(BINARY, home + "/data", *options, env={"ADMIN_PASSWORD": SECRET}) as node,
            start_vsftpd(home) as vsftpd,
        ):
            until(lambda: listens(vsftpd), "vsftpd does not listen", vsftpd)
            with closing(Connection(node.wait_ready())) as http:
                token = http.token("admin", SECRET)
                for key in range(16):
                    http.expect(201, "PUT", f"/default/key/{key}", {"value": key}, token)
            holds = [compare(home, node, vsftpd, way == "tls", digest.digest()) for way in sys.argv[1:] or ["plain"]]
    return 0 if all(holds) else 3


if __name__ == "__main__":
    sys.exit(main())
