"""bench-scripts/medians.py, through which every published figure passes."""

import importlib.util
import sys

import pytest

from harness import TOP


@pytest.fixture
def medians(monkeypatch):
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    monkeypatch.delenv("STEAL_PERCENT_MAX", raising=False)
    spec = importlib.util.spec_from_file_location("medians", TOP + "/bench-scripts/medians.py")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def test_each_figure_is_the_median_of_its_runs_whatever_its_unit(medians):
    runs = ["GET p99  900 µs at 1,200 a second", "GET p99 1.1 ms at 990 a second", "GET p99 2 s at 1,000 a second"]
    assert medians.merge(runs) == ["GET p99  1.1 ms at 1,000 a second"]


def test_a_failure_or_a_note_of_one_run_stays_visible(medians):
    runs = ["p50 1\nlost 0 PASS", "p50 3  note: late\nlost 0 PASS", "p50 2\nlost 7 FAIL"]
    assert medians.merge(runs) == [
        "p50 2",
        "run 1: lost 0 PASS",
        "run 2:     note: late",
        "run 2: lost 0 PASS",
        "run 3: lost 7 FAIL",
    ]


@pytest.mark.parametrize(("stolen_ticks", "is_refused"), [(20, False), (21, True)])
def test_over_2_percent_of_steal_time_in_one_run_gives_no_figures(medians, capsys, stolen_ticks, is_refused):
    readings = [(0, 0), (0, 1000), (0, 1000), (stolen_ticks, 2000), (stolen_ticks, 2000), (stolen_ticks, 3000)]
    medians.read_ticks = iter(readings).__next__
    assert medians.measure(3, ["echo", "p50 1 ms"]) == (medians.HOST_WAS_BUSY if is_refused else 0)
    assert ("p50 1 ms" in capsys.readouterr().out) != is_refused
