"""Takes backups of the running nodes, restores each in both ways, and reads what the restored nodes hold.

It knows the commands only as a user does: by their arguments, their exit codes and their messages.
"""

import itertools
import os
import socket
import socketserver
import subprocess
import threading
import time
from contextlib import ExitStack, suppress
from dataclasses import replace

from harness.members import LONG_TIMEOUT_S, Member
from harness.node import binary, launched
from harness.subscribers import SIGNING_KEY
from history.plan import ARCHIVE
from history.readers import Inspector
from history.records import Backup, Call, Outcome, table_of

FROM_FOLDER, FROM_URL = "the restore into a folder", "the restore by URL"
#: A node refuses a restore by URL unless it has these options as the backup has them.
REQUIRED_OPTIONS = ["table-read", "table-write"]
#: If no node gives a backup, a later try meets the nodes while they recover.
TRIES, RETRY_PAUSE_S = 4, 1
#: A node sweeps its logs once a second, so it meets the half-finished restore in each pause.
UPLOAD_PAUSE_S = 1.2
CHUNK_BYTES = 1 << 18


class Backups:
    def __init__(self, workload, home):
        self.workload, self.run, self.home = workload, workload.run, home
        self._numbers, self._threads = itertools.count(1), []

    # Taking them

    def begin(self, planned):
        """The round does not wait for it, so that a slow backup delays no fault of the plan."""

        def take_in_time():
            self.run.pause(planned.at_s)
            for _ in range(TRIES):
                if self.take_from_any(planned.order):
                    return
                self.run.pause(RETRY_PAUSE_S)

        self._threads.append(self.run.spawn(take_in_time))

    def finish(self):
        """The faults may have prevented all backups. Now that the cluster is whole, it must give one."""
        self.run.join(self._threads)
        if self._threads and not self.run.history.completed_backups:
            everybody = range(len(self.workload.nodes))
            self.run.wait(lambda: self.take_from_any(everybody), "a whole cluster gives no backup", pause_s=1)

    def take_from_any(self, order):
        return any(self.take(self.workload.nodes[index]) for index in order)

    def take(self, node):
        """A fault may make it fail, but the command must then say so, and leave no file."""
        name = f"backup{next(self._numbers)}"
        path, began = self.path_of(name), self.run.now()
        # Without TLS, a node gives its backup only to its own machine.
        code, message = self.command("backup", f"http://127.0.0.1:{node.port}", path, launcher=node.inside.split())
        reply = f"exit code {code}: {message}"
        outcome = Outcome.REFUSED if code else Outcome.ACKNOWLEDGED
        call = Call(began, self.run.now(), outcome, node.name, request=f"needletail backup ({name})", reply=reply)
        self.run.history.backups.append(Backup(name, call))
        self.run.say(f"{name} of {node.name} {'fails: ' + message if code else 'is complete'}")
        assert code in [0, 1] and message, f"{name} of {node.name} ends with {reply}"
        assert os.path.exists(path) == (code == 0), f"the file of {name} contradicts its {reply}"
        return code == 0

    def path_of(self, name):
        return os.path.join(self.home, name + ".backup")

    def command(self, *arguments, launcher=()):
        """The exit code, and what the command has printed on stderr."""
        environment = {"PATH": os.environ["PATH"], "JWT_SECRET": SIGNING_KEY, "TMPDIR": str(self.home)}
        argv = [*launcher, binary(), *arguments]
        try:
            result = subprocess.run(argv, env=environment, capture_output=True, text=True, timeout=LONG_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"needletail {' '.join(arguments)} has not ended in {LONG_TIMEOUT_S} s") from None
        return result.returncode, " ".join(result.stderr.split()).replace(f"{self.home}/", "")

    # Restoring them

    def restore_all(self):
        """The restored nodes send to the same hooks as the cluster, so call it after their posts are recorded."""
        self.run.join([self.run.spawn(self.restore, backup) for backup in self.run.history.completed_backups])

    def restore(self, backup):
        try:
            self.restore_both_ways(backup)
        except (AssertionError, OSError) as error:
            backup.failure = str(error)
        self.run.say(f"the restores of {backup.name} {'have failed' if backup.failure else 'are read'}")

    def restore_both_ways(self, backup):
        folder, path = os.path.join(self.home, backup.name), self.path_of(backup.name)
        os.mkdir(folder)
        with ExitStack() as stack:
            first, second = [stack.enter_context(single_node(number, folder)) for number in (1, 2)]
            self.restore_into(first.directory, path)
            from_folder = self.read(first.start().wait_ready(), FROM_FOLDER, backup.name)

            for option in REQUIRED_OPTIONS:
                second.command += [f"--{option}", first.redis("CONFIG", "GET", option)[1]]
            with PausingProxy(second.start().wait_ready(), large_entries_in(from_folder)) as proxy:
                self.restore_into(proxy.url, path)
            backup.pause_count = proxy.pause_count
            backup.copies = [from_folder, self.read(second, FROM_URL, backup.name)]
        # The ends of their logs would hide the report of a failure.
        launched.remove(first)
        launched.remove(second)

    def restore_into(self, target, path):
        code, message = self.command("restore", path, target)
        assert code == 0, f"needletail restore into {target} ends with {code}: {message}"

    def read(self, node, way, name):
        copy = Inspector(node, self.workload).read(f"in {name}")
        inboxes = {topic: replace(page, reader=way) for topic, page in copy.inboxes.items()}
        return replace(copy, node=way, inboxes=inboxes)


def single_node(number, folder):
    node = Member(number, [binary()], folder)
    node.environment |= {"JWT_SECRET": SIGNING_KEY, "CLUSTER_SECRET": None}
    return node


def large_entries_in(copy):
    """The bytes with which the value of each of the archive's large entries begins."""
    logs = [copy.log(topic) for topic in copy.records if table_of(topic) == ARCHIVE]
    return [b'{"n":%d,' % log[0].number for log in logs if log]


class PausingProxy(socketserver.ThreadingTCPServer):
    """Relays connections to a node. It holds an upload back for a while when one of the markers first shows in it.

    So the node has to live with a part of a log, wherever the command has chosen to end its requests.
    """

    daemon_threads = True

    def __init__(self, node, markers):
        super().__init__(("127.0.0.1", 0), None)
        self.url = f"http://127.0.0.1:{self.server_address[1]}"
        self.pause_count = 0
        self._node, self._markers = node, set(markers)
        threading.Thread(target=self.serve_forever, args=[0.05], daemon=True).start()

    def finish_request(self, client, _):
        with suppress(OSError), socket.create_connection((self._node.host, self._node.port)) as server:
            replies = threading.Thread(target=relay, args=[server, client], daemon=True)
            replies.start()
            relay(client, server, self.pause_at_markers)
            replies.join()

    def pause_at_markers(self, chunk):
        if found := {marker for marker in self._markers if marker in chunk}:
            self._markers = self._markers - found
            self.pause_count += 1
            time.sleep(UPLOAD_PAUSE_S)

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()


def relay(source, target, inspect=lambda chunk: None):
    with suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while chunk := source.recv(CHUNK_BYTES):
            inspect(chunk)
            target.sendall(chunk)
    with suppress(OSError):
        target.shutdown(socket.SHUT_WR)
