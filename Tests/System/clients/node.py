"""A node that keeps its port over restarts."""

import os
import shutil
import signal
import tempfile

import harness.node
from harness.node import binary
from harness.ports import free_port

ADMIN = "the operator's"


class Node(harness.node.Node):
    #: The report of a failure shows the log after `remove` has deleted the file.
    last_log = ""

    def __init__(self, *options, launcher=(), **environment):
        """A variable that is None is left out."""
        environment = {**os.environ, "ADMIN_PASSWORD": ADMIN, "NEEDLETAIL_SIGNUP": "open", **environment}
        io, directory = os.environ.get("NEEDLETAIL_IO"), tempfile.mkdtemp(prefix="needletail-clients-")
        super().__init__(
            binary(),
            directory,
            *(["--io", io] if io else []),
            *options,
            log=directory + "/log",
            env={name: value for name, value in environment.items() if value is not None},
            port=free_port(),
            launcher=launcher,
        )
        self.address = f"{self.host}:{self.port}"
        self.wait_ready()

    def restart(self, how=signal.SIGTERM):
        self.process.send_signal(how)
        self.process.wait(15)
        self.start()
        self.wait_ready()

    def remove(self):
        self.kill()
        self.last_log = self.log()
        shutil.rmtree(self.directory, ignore_errors=True)

    def log(self):
        return self.last_log or super().log()

    def __exit__(self, *_):
        self.remove()

    def request(self, *request):
        """Status and JSON."""
        answer = super().request(*request)
        return answer.status, answer.json if answer.body else None

    def token(self, user):
        status, answer = self.request("POST", f"/auth/{user}", {"secret": f"{user}'s secret"})
        assert status == 200, answer
        return answer["token"]

    def put(self, path, value, token):
        status, answer = self.request("PUT", path, {"value": value}, token)
        assert status == 201, answer
        return answer
