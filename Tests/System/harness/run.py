"""The runner of every test program: mark each test with `@case`, and end the file with `main()`.

It prints a line for each case, which begins with `ok`, `FAILED` or `skipped`, and then "N passed, N failed, N skipped".
After a failure and its reason, a line that begins with `repeat:` has the command that repeats it.
"""

import argparse
import asyncio
import functools
import inspect
import itertools
import os
import pathlib
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

from . import MEASURING, TOP, Failure
from .node import find_binary, use_test_settings

parser = argparse.ArgumentParser(
    formatter_class=argparse.RawDescriptionHelpFormatter,
    epilog="NEEDLETAIL_BINARY names another binary than the release build.",
)
#: Adds an option of the program. `main` puts the values into `options`.
option = parser.add_argument
options = argparse.Namespace()
CASES, results = [], []
PROGRAM = os.path.abspath(sys.argv[0])


class Skipped(Exception):
    """This machine lacks what the test needs."""


def need(is_there, what):
    if not is_there:
        raise Skipped(f"it needs {what}")
    return is_there


def same(found, expected):
    if found != expected:
        raise Failure(f"found {found!r:.600}, not {expected!r:.600}")


def binary():
    return find_binary(os.environ.get("NEEDLETAIL_BINARY"))


def engine():
    path = f"{TOP}/.build/engine:{os.environ['PATH']}"
    return need(
        shutil.which(os.environ.get("NEEDLETAIL_ENGINE", "nats-server"), path=path), "nats-server: ./dev engine"
    )


class Case:
    """A function whose name is a sentence about what a user sees. It gets an empty directory, or what `main` says.

    With `mode="cluster"` it runs under --cluster, in place of the cases without a mode. With `added_by="long"` it runs
    beside them under --long. A generator counts once for each `(name, exception or None)` that it yields.

    `./dev measure` runs the cases that have `measures`. With "too" a case also runs in the gate, and keeps its tight bounds
    under `if MEASURING`. With "only" it does not. A case with `follows=True` depends on those before it, so they run again
    to repeat its failure.
    """

    def __init__(self, function, name=None, mode=None, added_by=None, shared=None, measures=None, follows=False):
        self.function, self.name = function, name or function.__name__.replace("_", " ")
        self.mode, self.added_by, self.shared = mode, added_by, shared
        self.measures, self.follows = measures, follows


def case(function=None, **traits):
    if not function:
        return functools.partial(case, **traits)
    CASES.append(Case(function, **traits))
    return function


@functools.cache
def event_loop():
    return asyncio.new_event_loop()


def complete(coroutine, timeout_s=None):
    """All coroutines share one loop, so that a browser can serve several cases."""
    return event_loop().run_until_complete(asyncio.wait_for(coroutine, timeout_s))


def results_of(command, **more):
    """Runs a program that prints lines as this runner does, and yields its results."""
    has_failed = False
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace", **more
    ) as program:
        for line in program.stdout:
            word, _, name = line.rstrip().partition(" ")
            if word == "ok":
                yield name, None
            elif word == "skipped":
                yield name.partition(": ")[0], Skipped(name.partition(": ")[2])
            elif word in ("FAIL", "FAILED"):
                has_failed = True
                yield name, Failure()
            elif not name.startswith("passed, "):
                print(line, end="", flush=True)
    if program.returncode and not has_failed:
        raise Failure(f"it ended with {program.returncode}")


def given_options():
    """The command line without the words that choose cases."""
    found, is_value = [], False
    for argument in sys.argv[1:]:
        if is_value or argument.startswith("-"):
            found.append(argument)
        is_value = any(
            flag.startswith(argument) and action.nargs != 0
            for action in parser._actions
            for flag in action.option_strings
            if argument.startswith("--")
        )
    return found


def repeat_command(words):
    """This program with its settings, for a shell in the project's root."""
    names = ("NEEDLETAIL_MEASURE", "NEEDLETAIL_SEED", "NEEDLETAIL_BINARY")
    settings = [f"{name}={shlex.quote(os.environ[name])}" for name in names if os.environ.get(name)]
    return " ".join([*settings, shlex.join([os.path.relpath(PROGRAM, TOP), *given_options(), *words])])


def record(name, error, words=(), began=None):
    """`words` choose the cases that repeat a failure. An error that knows better has its own, as `repeat_with`."""
    if not error:
        result, text = "passed", f"ok {name}" + (f" ({time.monotonic() - began:.1f} s)" if began else "")
    elif isinstance(error, Skipped):
        result, text = "skipped", f"skipped {name}: {error}"
    else:
        why = "".join(traceback.format_exception(error)) if error.__traceback__ else str(error)
        repeat = repeat_command(getattr(error, "repeat_with", words))
        result, text = "failed", f"FAILED {name}\n{why}".rstrip() + f"\nrepeat: {repeat}"
    results.append(result)
    print(text.rstrip() + "\n", end="", flush=True)
    return result


def run(one, scene, given, timeout_s, words):
    """Returns whether the case has failed."""
    began, verdicts = time.monotonic(), []
    try:
        with scene(given) as value:
            count = sum(each.default is each.empty for each in inspect.signature(one.function).parameters.values())
            returned = one.function(*(value if isinstance(value, tuple) else [value])[:count])
            if inspect.isgenerator(returned):
                for name, error in returned:
                    verdicts.append(record(name, error, words))
                return "failed" in verdicts
            if inspect.iscoroutine(returned):
                complete(returned, timeout_s)
    except Exception as error:
        return record(one.name, error, words) == "failed"
    return record(one.name, None, began=began) == "failed"


def run_in_one_folder(cases, shared, stops, keeps_files, run):
    home, left, has_failed = tempfile.mkdtemp(prefix="needletail-"), cases[:], False
    words_for_all = options.words if len(cases) > 1 else [cases[0].name]
    try:
        with shared(home) as given:
            while left and not (stops and has_failed):
                one = left.pop(0)
                has_failed |= run(one, given, words_for_all if one.follows else [one.name])
    except Exception as error:
        if left == cases:
            first = left.pop(0)
            has_failed |= record(first.name, error, [first.name]) == "failed"
        else:
            has_failed |= record("the end of the run", error, words_for_all) == "failed"
    finally:
        if has_failed:
            for log in sorted([*pathlib.Path(home).glob("*.log"), *pathlib.Path(home).glob("*/node*.log")]):
                print(f"--- {log.name}", *log.read_text(errors="replace").splitlines()[-15:], sep="\n", flush=True)
        if has_failed and keeps_files:
            print(f"the files are in {home}")
        else:
            shutil.rmtree(home, ignore_errors=True)
    results.extend(["skipped"] * len(left))


def choose(cases):
    def plain(text):
        return text.lower().replace("_", " ")

    modes = {one.mode for one in cases if one.mode and getattr(options, one.mode)} or {None}
    kinds = ("only", "too") if MEASURING else (None, "too")
    cases = [
        one
        for one in cases
        if one.mode in modes and one.measures in kinds and (not one.added_by or getattr(options, one.added_by))
    ]
    names = {one.name for one in cases}

    def is_chosen(one, word):
        return word == one.name if word in names else plain(word) in plain(one.name)

    return [one for one in cases if any(is_chosen(one, word) for word in options.words or [""])]


def main(scene=nullcontext, shared=None, cases=None, at_once=1, stops=False, keeps_files=False, timeout_s=240):
    """Reads the command line, runs the cases that it chooses, and exits.

    shared       a context manager that gets a directory. It serves all cases, or a row of those that name it themselves
    scene        a context manager around each case. It gets the value of `shared`, or else a directory, and the case
                 gets its value. A tuple gives several arguments
    cases        a function that returns the cases, if they depend on the options
    at_once      more than one suits cases that mostly wait. Measurements always run one at a time
    stops        after a failure, the other cases of the same `shared` are skipped
    keeps_files  the directory of a failure stays
    timeout_s    for a case that is a coroutine
    """
    parser.description = sys.modules["__main__"].__doc__
    for name in sorted({name for one in CASES for name in (one.mode, one.added_by) if name}):
        if name not in [action.dest for action in parser._actions]:
            option("--" + name.replace("_", "-"), action="store_true")
    option("--list", action="store_true", help="print the cases, and run none")
    option(
        "words",
        nargs="*",
        metavar="WORD",
        help="run only the cases that have one of these in their names; a whole name chooses one case",
    )
    parser.parse_intermixed_args(namespace=options)
    chosen = choose(cases() if cases else CASES)
    if options.list:
        sys.exit(print(*(one.name for one in chosen), sep="\n"))
    if not chosen:
        record("no case matches", Failure(), options.words)
    if "seed" in options:
        print(f"seed {options.seed}", flush=True)
    use_test_settings()
    groups = []
    for common, row in itertools.groupby(chosen, lambda one: one.shared or shared):
        groups += [(list(row), common)] if common else [([one], nullcontext) for one in row]

    def run_group(group):
        run_in_one_folder(
            *group, stops, keeps_files, lambda one, given, words: run(one, scene, given, timeout_s, words)
        )

    if at_once > 1 and not MEASURING:
        with ThreadPoolExecutor(at_once) as pool:
            list(pool.map(run_group, groups))
    else:
        # The nodes must end too.
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
        list(map(run_group, groups))
    print(", ".join(f"{results.count(result)} {result}" for result in ("passed", "failed", "skipped")))
    sys.exit("failed" in results)
