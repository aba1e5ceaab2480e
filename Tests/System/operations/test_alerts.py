#!/usr/bin/env python3
"""promtool checks deploy/alerts.yaml and the queries of deploy/grafana.json.

That their metrics exist needs a cluster: cluster/promises.py tests it.
"""

import json
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile

sys.path[0] += "/.."
from harness import TOP
from harness.run import case, main, need, same


def promtool(*words):
    subprocess.run([need(shutil.which("promtool"), "promtool"), *words], cwd=TOP, check=True)


def alerts_in(path):
    return set(re.findall(r"Needletail[A-Z]\w+", pathlib.Path(TOP, path).read_text()))


@case
def the_rules_are_valid():
    promtool("check", "rules", "deploy/alerts.yaml")


@case
def alerts_fire_when_they_should_and_only_then():
    promtool("test", "rules", "Tests/System/operations/alerts.test.yaml")


@case
def the_queries_of_the_dashboard_are_valid():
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


@case
def the_guide_says_what_to_do_for_each_alert():
    assert alerts_in("docs/guides/alerts.md") == alerts_in("deploy/alerts.yaml")


main()
