import os
import re
import shlex
import subprocess

import pytest

from harness.programs import running
from plugins.suites import CI_VARIABLE
from project.outputs import log_path, tail

#: With this status, a script says that it can't run on this machine.
CANNOT_RUN = 77


@pytest.fixture
def run_program(request):
    """Runs a command line. It fails by its status, or by a line "N passed, N failed" that counts a failure.

    A line that begins with "skipped" names a part that can't run on this machine.
    """

    def run(command_line):
        __tracebackhide__ = True
        log = log_path(request.node)
        environment = {**os.environ, "CI": os.environ.get(CI_VARIABLE, "")}
        with (
            log.open("w") as output,
            running(shlex.split(command_line), stdout=output, stderr=subprocess.STDOUT, env=environment) as process,
        ):
            try:
                status = process.wait()
            finally:
                print(tail(log))
        text = log.read_text(errors="replace")
        skipped = re.findall(r"^skipped.*", text, re.MULTILINE)
        if status != 0 and not (status == CANNOT_RUN and skipped):
            pytest.fail(f"`{command_line}` ended with {status}; its output is in {log}")
        if counts := re.search(r"^\d+ passed, [1-9]\d* failed", text, re.MULTILINE):
            pytest.fail(f"`{command_line}` says: {counts[0]}; its output is in {log}")
        if skipped:
            pytest.skip("; ".join(skipped))

    return run
