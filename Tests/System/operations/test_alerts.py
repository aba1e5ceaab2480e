"""promtool checks deploy/alerts.yaml and the queries of deploy/grafana.json.

That their metrics exist needs a cluster: cluster/test_promises.py tests it.
"""

import json
import pathlib
import re
import subprocess

import pytest

from harness import TOP

pytestmark = pytest.mark.all


def promtool(*arguments):
    subprocess.run(["promtool", *arguments], cwd=TOP, check=True)


def alerts_in(path):
    return set(re.findall(r"Needletail[A-Z]\w+", pathlib.Path(TOP, path).read_text()))


@pytest.mark.needs("promtool")
def test_the_rules_are_valid():
    promtool("check", "rules", "deploy/alerts.yaml")


@pytest.mark.needs("promtool")
def test_alerts_fire_when_they_should_and_only_then():
    promtool("test", "rules", "Tests/System/operations/alerts.test.yaml")


@pytest.mark.needs("promtool")
def test_the_queries_of_the_dashboard_are_valid(tmp_path):
    panels = json.loads(pathlib.Path(TOP, "deploy/grafana.json").read_text())["panels"]
    queries = [target["expr"] for panel in panels for target in panel.get("targets", [])]
    rules = [
        {"record": f"query{index}", "expr": query.replace("$__rate_interval", "1m")}
        for index, query in enumerate(queries)
    ]
    assert rules
    file = tmp_path / "rules.json"
    file.write_text(json.dumps({"groups": [{"name": "dashboard", "rules": rules}]}))
    promtool("check", "rules", file)


def test_the_guide_says_what_to_do_for_each_alert():
    assert alerts_in("docs/guides/alerts.md") == alerts_in("deploy/alerts.yaml")
