"""Runs in the guest: knock.py PORT PATH COMMAND…

While the command runs, it sends a GET on a new connection every 10 ms, whether or not earlier ones were answered.
Its last line counts the outcomes, as JSON.
"""

import collections
import json
import resource
import selectors
import socket
import subprocess
import sys
import time

PERIOD_S = 0.01
TIMEOUT_S = 60
port, path, *command = sys.argv[1:]
outcomes = collections.Counter()
waiting = selectors.DefaultSelector()


def knock():
    link = socket.socket()
    try:
        link.connect(("127.0.0.1", int(port)))
        link.sendall(f"GET {path} HTTP/1.1\r\nHost: vps\r\n\r\n".encode())
        waiting.register(link, selectors.EVENT_READ)
    except OSError as error:
        outcomes[error.strerror] += 1
        link.close()


def collect(timeout_s):
    ready = waiting.select(timeout_s)
    for key, _ in ready:
        waiting.unregister(key.fileobj)
        with key.fileobj as link:
            try:
                fields = link.recv(4096).split()
                outcomes[fields[1].decode() if fields else "closed without an answer"] += 1
            except OSError as error:
                outcomes[error.strerror] += 1
    return ready


resource.setrlimit(resource.RLIMIT_NOFILE, (20000, 20000))
with subprocess.Popen(command) as child:
    due = time.monotonic()
    while child.poll() is None:
        left_s = due - time.monotonic()
        if left_s <= 0:
            knock()
            due += PERIOD_S
        collect(left_s)
while waiting.get_map() and collect(TIMEOUT_S):
    pass
outcomes.update("never answered" for _ in waiting.get_map())
print(json.dumps(outcomes))
sys.exit(child.returncode)
