"""Runs tests that are written in other languages, and reports their results as subtests."""

import contextlib
import re
import subprocess
import tempfile

import pytest

from harness.programs import running

#: A line with a result, and the lines up to the next one, which explain a failure.
RESULT = re.compile(r"^(ok|skipped|FAIL|FAILED) ([^\n]*)(.*?)(?=^(?:ok|skipped|FAIL|FAILED) |\Z)", re.M | re.S)


def report_results(subtests, command, timeout_s, **more):
    """The program prints `ok NAME`, `FAILED NAME` or `skipped NAME: REASON` for each of its tests."""
    # A pipe would stay open while a child of the program lives.
    with tempfile.TemporaryFile("w+", errors="replace") as file:
        with running(command, stdout=file, stderr=file, **more) as process:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(timeout_s)
            status = process.returncode
        file.seek(0)
        output = file.read()
    print(output)
    results = RESULT.findall(output)
    for verdict, name, details in results:
        if verdict == "skipped":
            name, _, details = name.partition(": ")
        with subtests.test(name):
            if verdict == "skipped":
                pytest.skip(details)
            if verdict != "ok":
                pytest.fail(details.strip() or "it has failed", pytrace=False)
    assert status is not None, f"it did not end within {timeout_s} s"
    assert status == 0 or any(verdict.startswith("FAIL") for verdict, _, _ in results), f"it ended with {status}"
    assert results, "it printed no result"
