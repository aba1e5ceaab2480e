"""A node with the part of systemd that it talks to: the socket for its notices, and the store of file descriptors.

`./dev vps` has the real systemd. Here a test decides when each process starts and ends.
"""

import fcntl
import os
import select
import socket
import subprocess
from contextlib import suppress

from . import until
from .node import Node, launched


class Service(Node):
    """Each `start` passes the stored sockets on. `notices` are those of the last start."""

    def __init__(self, binary, directory, *options, **more):
        self.inbox = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self.inbox.bind(directory + ".notify")
        #: The name and the descriptor of each socket, by its inode.
        self.store = {}
        self.notices = []
        super().__init__(binary, directory, *options, **more)

    def launch(self, argv, env=None, cwd=None):
        self.read_notices()
        self.notices = []
        self.drop_hung_up()
        names = [name for name, _ in self.store.values()]
        fds = [fd for _, fd in self.store.values()]
        moves = " ".join(f"{target}<&{fd}-" for target, fd in enumerate(fds, 3))
        env = {
            **env,
            "NOTIFY_SOCKET": self.inbox.getsockname(),
            "LISTEN_FDS": str(len(fds)),
            "LISTEN_FDNAMES": ":".join(names),
        }
        with open(self.log_path, "ab") as log:
            self.process = subprocess.Popen(
                ["bash", "-c", f'exec {moves}; LISTEN_PID=$$ exec "$@"', "bash", *argv],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=env,
                pass_fds=fds,
            )
        if self not in launched:
            launched.append(self)

    def drop_hung_up(self):
        for inode, (_, fd) in list(self.store.items()):
            watch = select.poll()
            watch.register(fd, 0)
            if watch.poll(0):
                os.close(self.store.pop(inode)[1])

    def read_notices(self):
        with suppress(BlockingIOError):
            while True:
                text, fds, _, _ = socket.recv_fds(self.inbox, 4096, 1)
                notice = dict(line.split("=", 1) for line in text.decode().splitlines())
                self.notices.append(notice)
                for fd in fds:
                    if (inode := os.fstat(fd).st_ino) not in self.store:
                        # Above the numbers that the next process gets.
                        self.store[inode] = notice["FDNAME"], fcntl.fcntl(fd, fcntl.F_DUPFD_CLOEXEC, 20)
                    os.close(fd)

    def has_started(self):
        self.read_notices()
        return any("READY" in notice for notice in self.notices)

    def wait_started(self):
        until(self.has_started, "the node does not say that it has started", self)
        return self

    def restart(self):
        self.drain()
        self.start()
        self.wait_started()

    def __exit__(self, *_):
        self.kill()
        self.inbox.close()
        for _, fd in self.store.values():
            os.close(fd)
