"""Requests wait for other nodes while their credential is revoked."""

import pytest

from harness.node import binary
from harness.spread import Spread
from revocation import table, users, waits
from revocation.trial import check

OPTIONS = "--scripts", "everyone", "--push-contact", "mailto:ops@example.org"


@pytest.fixture(scope="module")
def strong(tmp_path_factory):
    options = *OPTIONS, "--consistency", "strong"
    with Spread(binary(), str(tmp_path_factory.mktemp("strong")), 3, *options, replicas=None) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def spread(tmp_path_factory):
    with Spread(binary(), str(tmp_path_factory.mktemp("spread")), 3, *OPTIONS, replicas=2) as cluster:
        yield cluster


@pytest.mark.parametrize("kind", [users.Ban, users.DeletedAdminKey])
def test_a_request_that_waits_for_a_majority_ends_with_its_credential(kind, strong):
    first, _, late = strong.nodes
    admin = users.Admin(first)
    check(table.ROUTE_ROWS + table.OTHER_PROTOCOLS, kind, first, admin, lambda: waits.Majority(strong, admin, late))


def test_a_forwarded_request_ends_with_its_credential(spread):
    admin = users.Admin(spread.nodes[0])
    new_wait = lambda: waits.ForwardedKey(spread, admin, "notes")
    check(table.ROUTE_ROWS + table.OTHER_PROTOCOLS, users.Ban, new_wait().replica, admin, new_wait)
