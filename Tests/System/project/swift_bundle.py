"""Runs built Swift tests, and reads their results from the event stream of Swift Testing.

`swift test` would hold the lock of the build folder while they run, and other builds would wait.
"""

import dataclasses
import json
import os
import re
import subprocess
from collections import defaultdict
from contextlib import nullcontext

from harness.programs import running
from plugins.reports import LOG_LINES

#: A test with parameters starts a node for each. The last ones are those of the failure.
NODE_LOGS_MAX = 4


@dataclasses.dataclass
class Result:
    name: str
    #: A filter that chooses this test alone.
    filter: str
    failure: str | None = None
    skip_reason: str | None = None


class Run:
    """Iterate over it for the results, as the tests end. `status` is the bundle's exit status afterwards."""

    def __init__(self, bundle, test_filter, options, variables, log, folder):
        """Without a `log`, the bundle writes to our own output. The nodes' logs go into `folder`."""
        self.command = [bundle, "--testing-library", "swift-testing", "--filter", test_filter, *options]
        self.environment = {**os.environ, **variables, "NO_COLOR": "1", "NEEDLETAIL_TEST_LOGS": str(folder)}
        self.log, self.folder = log, folder
        self.status = None
        self.tests = {}
        #: The events `issueRecorded`, by the id of their test.
        self.issues = defaultdict(list)
        #: The ids of the tests that have started and not ended.
        self.unfinished = set()

    def __iter__(self):
        reading_end, writing_end = os.pipe()
        stream = ["--event-stream-output-path", f"/dev/fd/{writing_end}", "--event-stream-version", "0"]
        with (
            open(reading_end, errors="replace") as records,
            self.log.open("w") if self.log else nullcontext() as output,
            running(
                self.command + stream,
                env=self.environment,
                stdout=output,
                stderr=subprocess.STDOUT,
                pass_fds=[writing_end],
            ) as process,
        ):
            os.close(writing_end)
            # A crash can cut the last record short.
            for record in (json.loads(line) for line in records if line.endswith("\n")):
                payload = record["payload"]
                if record["kind"] == "test" and payload["kind"] == "function":
                    self.tests[payload["id"]] = payload
                elif record["kind"] == "event" and (result := self.receive(payload)):
                    yield result
            self.status = process.wait()

    def receive(self, event):
        test_id = event.get("testID")
        if test_id not in self.tests:
            return None
        match event["kind"]:
            case "testStarted":
                self.unfinished.add(test_id)
            case "issueRecorded" if not event["issue"]["isKnown"]:
                self.issues[test_id].append(event)
            case "testSkipped":
                comment = re.search(r'skipped: "(.*)"$', event["messages"][0]["text"])
                return self.result(test_id, skip_reason=comment[1] if comment else "its trait turns it off")
            case "testEnded":
                self.unfinished.discard(test_id)
                return self.result(test_id, failure=self.failure_of(test_id))
        return None

    def result(self, test_id, **outcome):
        test = self.tests[test_id]
        location = test["sourceLocation"]
        file = os.path.basename(location["fileID"])
        return Result(test.get("displayName", test["name"]), f"{file}:{location['line']}:", **outcome)

    def failure_of(self, test_id):
        issues = self.issues.get(test_id)
        if not issues:
            return None
        parts = [describe(issue) for issue in issues]
        return "\n".join(parts + self.node_logs(test_id, until_s=issues[-1]["instant"]["absolute"]))

    def node_logs(self, test_id, until_s=float("inf")):
        """Tests/Support/TestClient lists in index.jsonl which test has used which node."""
        index = self.folder / "index.jsonl"
        uses = map(json.loads, index.read_text().splitlines() if index.exists() else [])
        logs = []
        for use in uses:
            if use["test"] == test_id and use["at_s"] <= until_s:
                lines = (self.folder / use["log"]).read_text(errors="replace").splitlines()[-LOG_LINES:]
                if lines:
                    logs.append("\n".join([f"--- the end of the log of needletail {use['node']}", *lines]))
        return logs[-NODE_LOGS_MAX:]


def describe(event):
    location = event["issue"].get("sourceLocation")
    where = f"{location['fileID']}:{location['line']}: " if location else ""
    case = event.get("_testCase", {}).get("displayName")
    return where + (f"with {case}: " if case else "") + "\n".join(message["text"] for message in event["messages"])
