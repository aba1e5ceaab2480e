from contextlib import ExitStack

import pytest

from .sites import Site, start_node
from .test_inbox_hooks import Hook
from .test_mark_rights import PUSH


@pytest.fixture
def start_site(home):
    """Starts a node with the given options. The test has it for itself, so it may restart it or move its clock."""

    def start(*options, **more):
        node = stack.enter_context(start_node(home + "/data", *options, **more))
        return stack.enter_context(Site(node.wait_ready()))

    with ExitStack() as stack:
        yield start


@pytest.fixture
def site(start_site):
    return start_site()


@pytest.fixture(params=["webhook", "push"])
def start_hook(request, start_site):
    site, hooks = start_site(*PUSH), []

    def start(**fields):
        hooks.append(Hook(site, request.param, **fields))
        return hooks[-1]

    start.site = site
    yield start
    assert [hook.shown().get("last_error") for hook in hooks] == [None]
