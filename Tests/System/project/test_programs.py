"""Checks that are programs of their own. Each also runs by hand, from the project's root."""

import os
import subprocess
import sys

import pytest

from harness import TOP


@pytest.mark.parametrize(
    "command_line",
    [
        pytest.param(
            "swift format lint --strict --recursive Package.swift Sources Tests Benchmarks", id="swift-format"
        ),
        pytest.param(f"{sys.executable} -m ruff format --diff", id="ruff-format"),
        pytest.param(f"{sys.executable} -m ruff check --no-cache", id="ruff-check"),
    ],
)
def test_the_code_has_our_style(run_program, command_line):
    run_program(command_line)


def test_the_benchmark_tries_every_promise(run_program):
    run_program(".build/release/needletail-bench verify --smoke")


@pytest.mark.parametrize("name, value", [("VALKEY", "/nothing"), ("NEEDLETAIL", "/nothing"), ("COUNT", "0")])
def test_the_search_for_cliffs_names_a_wrong_setting(name, value):
    command = [sys.executable, "bench-scripts/cliffs.py", "sadd"]
    result = subprocess.run(command, cwd=TOP, env=os.environ | {name: value}, capture_output=True, text=True)
    assert result.returncode == 1
    assert result.stderr.startswith("cliffs.py: ") and value in result.stderr


def test_the_page_of_counts_is_current(run_program):
    run_program("Benchmarks/counts/page --check")


@pytest.mark.gate
@pytest.mark.measure
@pytest.mark.alone
@pytest.mark.timeout(1800)
@pytest.mark.needs("valgrind")
def test_requests_cost_no_more_instructions_and_allocations(run_program):
    """Counting takes a processor for itself, with real-time priority."""
    run_program("Benchmarks/counts/run --no-build")


@pytest.mark.all
def test_functions_cost_no_more_instructions(run_program):
    run_program("Benchmarks/Functions/run --no-build")


@pytest.mark.measure
@pytest.mark.timeout(1800)
@pytest.mark.needs("micromamba")
def test_no_redis_command_takes_three_times_valkeys_time(run_program):
    run_program("bench-scripts/cliffs.py")


@pytest.mark.measure
def test_a_busy_topic_delays_nobody_on_a_slow_link(run_program):
    run_program("bench-scripts/link.sh")


@pytest.mark.all
@pytest.mark.alone
def test_the_benchmark_scripts_start(run_program):
    run_program("bench-scripts/smoke")


@pytest.mark.all
@pytest.mark.early
def test_the_fuzz_targets_build_and_their_findings_stay_mended(run_program):
    run_program("Tests/Fuzz/run --unoptimised 3")


@pytest.mark.soak
def test_fuzzing_finds_nothing(run_program, pytestconfig):
    run_program(f"Tests/Fuzz/run {pytestconfig.getoption('fuzz_seconds') or 120}")


@pytest.mark.parametrize(
    "arguments",
    [
        pytest.param("journal-soak 1000", id="journal-brief", marks=pytest.mark.all),
        pytest.param("journal-soak 100000", id="journal-long", marks=pytest.mark.soak),
        pytest.param("cluster-soak 5000", id="cluster-brief", marks=pytest.mark.all),
        pytest.param("cluster-soak 5000000", id="cluster-long", marks=pytest.mark.soak),
    ],
)
def test_simulated_storms_lose_nothing(run_program, arguments):
    run_program(f".build/release/{arguments}")


@pytest.mark.soak
def test_simulated_storms_find_each_planted_flaw(run_program):
    run_program(".build/release/cluster-soak 100000 1000000 flaws")


@pytest.mark.all
@pytest.mark.root
@pytest.mark.early
def test_the_image_starts(run_program):
    run_program("deploy/test-image")


@pytest.mark.root
@pytest.mark.parametrize(
    "systems",
    [
        pytest.param("bookworm", id="bookworm", marks=pytest.mark.all),
        pytest.param("", id="every-system", marks=pytest.mark.soak),
    ],
)
def test_the_package_installs_and_starts(run_program, systems):
    run_program(f"deploy/test-package {systems}")


@pytest.mark.all
def test_the_c_files_compile_for_arm64(run_program):
    run_program("deploy/test-arm64")
