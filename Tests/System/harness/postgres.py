"""Debian's PostgreSQL as a child process, and sessions with it through libpq."""

import ctypes
import glob
import os
import shutil
import signal
import subprocess
import tempfile
from contextlib import closing, suppress

from . import until
from .machine import need

#: PostgreSQL trusts its socket, so this only has to stay out of all output.
PASSWORD = "hunter2secret"


class SQLError(AssertionError):
    def __init__(self, state, text):
        super().__init__(text)
        self.state = state


class Session:
    """Call it with SQL. It returns the rows of the last statement, as texts."""

    def __init__(self, url):
        self.pq = pq = ctypes.CDLL("libpq.so.5")
        pq.PQconnectdb.restype = pq.PQexec.restype = ctypes.c_void_p
        pq.PQgetvalue.restype = pq.PQerrorMessage.restype = pq.PQresultErrorField.restype = ctypes.c_char_p
        self.handle = ctypes.c_void_p(pq.PQconnectdb(url.encode()))
        if pq.PQstatus(self.handle):
            text = pq.PQerrorMessage(self.handle).decode()
            self.close()
            raise SQLError("", text)

    def __call__(self, sql):
        pq = self.pq
        result = ctypes.c_void_p(pq.PQexec(self.handle, sql.encode()))
        try:
            if pq.PQresultStatus(result) not in (1, 2):
                raise SQLError(
                    (pq.PQresultErrorField(result, ord("C")) or b"").decode(), pq.PQerrorMessage(self.handle).decode()
                )
            return [
                [pq.PQgetvalue(result, row, column).decode() for column in range(pq.PQnfields(result))]
                for row in range(pq.PQntuples(result))
            ]
        finally:
            pq.PQclear(result)

    def one(self, sql):
        return self(sql)[0][0]

    def refusal(self, sql):
        """The SQLSTATE; None if the statement succeeds."""
        try:
            self(sql)
        except SQLError as error:
            return error.state

    def close(self):
        self.pq.PQfinish(self.handle)


class Postgres:
    """It listens on a socket in a directory of its own. Without `syncs` it survives a kill, but no power cut."""

    def __init__(self, syncs=False):
        found = need(sorted(glob.glob("/usr/lib/postgresql/*/bin/initdb")), "PostgreSQL: apt-get install postgresql")
        self.programs, self.syncs = os.path.dirname(found[-1]), syncs
        self.home, self.count = tempfile.mkdtemp(prefix="needletail-postgres-"), 0
        # PostgreSQL refuses to run as root.
        self.user = ["--reuid=65534", "--regid=65534", "--clear-groups"] if os.getuid() == 0 else []
        if self.user:
            os.chown(self.home, 65534, 65534)
        self.run("initdb", "-D", "data", "-U", "tests", "-E", "UTF8", "-A", "trust", "--no-sync")
        self.start()

    def command(self, program, *arguments):
        return {
            "args": ["setpriv", *self.user, "--pdeathsig=QUIT", f"{self.programs}/{program}", *arguments],
            "cwd": self.home,
            "env": {"PATH": os.environ["PATH"], "LANG": "C"},
        }

    def run(self, *arguments):
        ran = subprocess.run(**self.command(*arguments), capture_output=True, text=True)
        if ran.returncode:
            raise AssertionError(f"{arguments[0]}: {ran.stderr}")

    def start(self):
        def accepts_sessions():
            with suppress(SQLError), closing(Session(self.url("postgres"))):
                return True

        with open(self.home + "/log", "ab") as log:
            self.process = subprocess.Popen(
                stdout=log,
                stderr=log,
                **self.command("postgres", "-D", "data", "-k", self.home, "-h", "", "-c", f"fsync={self.syncs}"),
            )
        until(accepts_sessions, "PostgreSQL does not start", seconds=120, pause=0.05)

    def stop(self, how=signal.SIGQUIT):
        """SIGQUIT ends it as a crash would, SIGINT in order."""
        self.process.send_signal(how)
        self.process.wait()

    def url(self, database, role="tests"):
        return f"postgres://{role}:{PASSWORD}@/{database}?host={self.home}"

    def new_database(self, encoding="UTF8"):
        self.count += 1
        name = f"db{self.count}"
        with closing(Session(self.url("postgres"))) as sql:
            sql(f"CREATE DATABASE {name} TEMPLATE template0 ENCODING {encoding}")
        return name

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.stop()
        shutil.rmtree(self.home, ignore_errors=True)
