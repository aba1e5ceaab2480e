"""Plans depend only on their seeds, can be shortened, and use each route that writes."""

import json
import os
import random
import subprocess
import sys
from functools import cache
from zlib import crc32

from harness import TOP
from history.plan import ADDITIONS, NAMES, OPERATIONS, ROUNDS, Author, plan_of, plan_with
from history.protocols import ROUTES, Answer, Job, RedisClient
from history.records import Call, Outcome
from history.schedule import ADDED_FAULTS, DEAF, FAULTS, SKEWED_CLOCK
from history.shortening import needless
from history.workload import effects_of

#: The routes that can change something, and why no plan uses them.
LEFT_OUT = {
    "it only reads": ["POST /{table}/keys"],
    "it stores nothing": ["POST /{table}/publish/{key}", "DELETE /admin/connections/{address}"],
    "it is another path to a route that is used": [
        "PUT /key/{key}",
        "DELETE /key/{key}",
        "POST /",
        "DELETE /admin/hooks/{id}",
    ],
    "it changes a value in place, and refuses a log": ["PATCH /{table}/key/{key}", "PATCH /key/{key}"],
    "a private space has one user, and no rules": ["PUT /v1/kv/{key}", "DELETE /v1/kv/{key}"],
    "it gives access, and takes none": [
        "POST /auth/{user}",
        "POST /signup",
        "POST /login",
        "POST /token/refresh",
        "POST /apikeys",
    ],
    "it only makes a hook send less": ["POST /hooks/{name}"],
    "files are no records: see cluster/copies.py": ["PUT /file/{path}", "DELETE /file/{path}"],
    "the faults use it": ["POST /admin/snapshot", "POST /cluster/join"],
    "only nodes send it": ["POST /cluster/file"],
    "only `needletail restore` sends it: see restores.py": ["POST /admin/restore"],
}


@cache
def plans():
    return [plan_of(seed) for seed in range(1, 121)]


@cache
def sample_steps():
    """One for each protocol and action."""
    sends = [send for plan in plans() for one in plan.rounds for send in one.sends()]
    return list({(send.protocol, step.action): (send.protocol, step) for send in sends for step in send.steps}.values())


def test_each_route_that_writes_is_in_a_plan_or_named_as_left_out():
    """openapi.json is made from the route table and from what features declare."""
    with open(TOP + "/docs/reference/openapi.json") as file:
        paths = json.load(file)["paths"]
    methods = ["put", "post", "patch", "delete"]
    writing = {f"{method.upper()} {path}" for path in paths for method in methods if method in paths[path]}
    used = {ROUTES.get(step.action) for protocol, step in sample_steps() if protocol == "http"}
    left_out = {route for routes in LEFT_OUT.values() for route in routes}
    assert writing - used - left_out == set(), "add these to plan.py and protocols.py, or to LEFT_OUT"
    assert left_out - (writing - used) == set(), "remove these from LEFT_OUT"


def test_each_planned_action_has_a_request_and_a_record():
    for protocol, step in sample_steps():
        if step.action != "register":
            assert protocol != "http" or step.action in ROUTES, f"add {step.action} to ROUTES"
            job = Job(step, 1, entry=(2, "0"), offsets=("0",))
            assert protocol != "redis" or RedisClient.command(job), f"add {step.action} to RedisClient"
            effects_of(job, job.subject, Call(0, 1), Answer(Outcome.ACKNOWLEDGED, "200"), is_deferred=False)


def test_the_seeds_turn_on_each_operation_and_fault():
    assert {name for plan in plans() for name in plan.names()} == set(NAMES)


def test_a_seed_gives_the_same_plan_in_another_process():
    script = (
        "import zlib; from history.plan import plan_of\nfor seed in range(9): print(zlib.crc32(b'%a' % plan_of(seed)))"
    )
    environment = os.environ | {"PYTHONPATH": TOP + "/Tests/System", "PYTHONHASHSEED": "77"}
    theirs = subprocess.run([sys.executable, "-c", script], env=environment, capture_output=True, check=True).stdout
    ours = [crc32(b"%a" % plan_of(seed)) for seed in range(9)]
    assert (list(map(int, theirs.split())), len(set(ours))) == (ours, 9)


def test_dropping_a_kind_leaves_the_other_requests_as_they_were():
    plan = next(plan for plan in plans() if {"batch", "revocation"} <= set(plan.names()))
    shorter = plan.without(["batch", "round2"])
    assert set(plan.names()) - set(shorter.names()) >= {"batch", "round2"}
    assert shorter.rounds[1].sends() == [send for send in plan.rounds[2].sends() if "batch" not in send.kinds]


def test_the_additions_change_nothing_else_in_a_plan():
    plan, dice = plan_with(7, 3, list(OPERATIONS), [[], []]), random.Random("requests 7")
    bare = plan.without(ADDITIONS)
    assert set(plan.names()) - set(bare.names()) == set(ADDITIONS) and not bare.setup
    assert bare.rounds == [Author(dice, 3, list(OPERATIONS), name, []).write() for name in ROUNDS[:2]]


def test_faults_that_are_given_replace_the_added_ones_too():
    for given in [["kill"], [DEAF, SKEWED_CLOCK]]:
        assert {name for seed in range(5) for name in plan_of(seed, given).names()} & {*FAULTS, *ADDED_FAULTS} == {
            *given
        }


def test_shortening_keeps_only_what_the_failure_needs():
    needed = {"round2", "freeze", "revocation", "batch"}
    assert set(NAMES) - set(needless(NAMES, needed.isdisjoint)) == needed
