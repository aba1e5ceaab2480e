import pytest

from clients.node import Node


@pytest.fixture
def node():
    """In this folder, the default node has an admin and keeps its port over restarts."""
    with Node() as started:
        yield started
