"""promtool checks deploy/alerts.yaml and the queries of deploy/grafana.json.

That their metrics exist needs a cluster: cluster/promises.py tests it.
"""

import json
import pathlib
import re
import shutil
import subprocess
import tempfile

from harness import TOP
from harness.machine import need


def promtool(*words):
    subprocess.run([need(shutil.which("promtool"), "promtool"), *words], cwd=TOP, check=True)


def alerts_in(path):
    return set(re.findall(r"Needletail[A-Z]\w+", pathlib.Path(TOP, path).read_text()))


def test_the_rules_are_valid():
    promtool("check", "rules", "deploy/alerts.yaml")


def test_alerts_fire_when_they_should_and_only_then():
    promtool("test", "rules", "Tests/System/operations/alerts.test.yaml")


def test_the_queries_of_the_dashboard_are_valid():
    panels = json.loads(pathlib.Path(TOP, "deploy/grafana.json").read_text())["panels"]
    queries = [target["expr"] for panel in panels for target in panel.get("targets", [])]
    rules = [
        {"record": f"query{place}", "expr": query.replace("$__rate_interval", "1m")}
        for place, query in enumerate(queries)
    ]
    with tempfile.NamedTemporaryFile("w") as file:
        json.dump({"groups": [{"name": "dashboard", "rules": rules}]}, file)
        file.flush()
        assert rules
        promtool("check", "rules", file.name)


def test_the_guide_says_what_to_do_for_each_alert():
    assert alerts_in("docs/guides/alerts.md") == alerts_in("deploy/alerts.yaml")
