"""A folder with a node of its own on the port that the documentation names, and what runs in it."""

import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import closing

from harness import until
from harness.node import Server, binary
from harness.postgres import Postgres, Session

PORT = 6660
ADDRESS = f"127.0.0.1:{PORT}"
#: A node with an admin, where everybody may still make an account.
ADMIN = {"ADMIN_PASSWORD": "a long secret", "NEEDLETAIL_SIGNUP": "open"}


class Place:
    def __init__(self, top, settings=None):
        self.top = top
        self.folder = tempfile.mkdtemp(prefix="needletail-docs-")
        commands = os.path.join(self.folder, ".commands")
        os.mkdir(commands)
        program = os.path.realpath(binary())
        for name in ["needletail", "needletail-cli"]:
            os.symlink(os.path.join(os.path.dirname(program), name), os.path.join(commands, name))
        # On a terminal curl shows no progress; here it would.
        with open(os.path.join(self.folder, ".curlrc"), "w") as settings_of_curl:
            settings_of_curl.write("silent\nshow-error\n")
        self.environment = {
            **os.environ,
            "PATH": f"{commands}:{top}/.build/engine:{os.environ['PATH']}",
            "HOME": self.folder,
            "PYTHONPATH": os.path.join(top, "clients", "python"),
            "PYTHONUNBUFFERED": "1",
            # What the node was started with, a reader has in the environment, too.
            **(settings or {}),
        }
        self.node = None
        self.postgres = None
        if settings is not None:
            self.node = Server(
                ["needletail", "--dir", "data"], self.folder + "/log", PORT, self.environment, self.folder
            )
            self.node.wait_ready()

    def add_database(self):
        """OUTBOX_URL names a database whose owner is no superuser. The examples are there, with a Python that has httpx."""
        self.postgres = Postgres()
        with closing(Session(self.postgres.url("postgres"))) as sql:
            sql("CREATE ROLE shop LOGIN")
            sql("CREATE DATABASE shop OWNER shop")
        self.environment["OUTBOX_URL"] = self.postgres.url("shop", "shop")
        self.environment["PATH"] = os.path.dirname(sys.executable) + ":" + self.environment["PATH"]
        os.symlink(os.path.join(self.top, "Examples"), os.path.join(self.folder, "Examples"))

    def wait_for_outbox(self):
        with closing(Session(self.environment["OUTBOX_URL"])) as sql:
            until(lambda: not sql("TABLE needletail.outbox"), "the outbox does not drain")

    def play(self, language, text, seconds=8, environment=None):
        """What a program prints. One that listens is ended after its first line and a moment."""
        if language == "js":
            shutil.copy(
                os.path.join(self.top, "clients/javascript/needletail.js"), os.path.join(self.folder, "needletail.mjs")
            )
            # node imports nothing over HTTP.
            text = re.sub(r"'http[^']*/needletail.js'|'needletail'", "'./needletail.mjs'", text)
        name = os.path.join(self.folder, {"js": "sample.mjs", "python": "sample.py"}[language])
        with open(name, "w") as file:
            file.write(text)
        out = os.path.join(self.folder, "out")
        with open(out, "wb") as output:
            # What `Tests/System/clients/run.py` has installed is there for samples, too.
            own = os.path.join(self.top, ".build/clients/bin/python")
            packages = " ".join(re.findall(r"# pip install (.+)", text)).split()
            if packages and os.path.exists(own):
                subprocess.run([own, "-m", "pip", "install", "-q", *packages], capture_output=True, check=False)
            command = {
                "js": ["node", "--experimental-websocket"],
                "python": [own if os.path.exists(own) else "python3"],
            }[language]
            process = subprocess.Popen(
                [*command, name],
                cwd=self.folder,
                env=environment or self.environment,
                stdout=output,
                stderr=subprocess.STDOUT,
            )
        end = time.monotonic() + seconds
        while process.poll() is None and time.monotonic() < end:
            time.sleep(0.05)
            if os.path.getsize(out) and ("watch(" in text or "subscribe(" in text):
                end = min(end, time.monotonic() + 0.3)
        status = process.poll()
        if status is None:
            process.kill()
            process.wait()
        with open(out, errors="replace") as output:
            return status, output.read()

    def end(self):
        if self.node:
            self.node.kill()
        if self.postgres:
            self.postgres.__exit__()
        shutil.rmtree(self.folder, ignore_errors=True)
