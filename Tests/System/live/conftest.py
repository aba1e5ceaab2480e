import pytest

from live.scene import Scene


@pytest.fixture
def scene(home):
    """A file that has a `Scene` of its own overrides this."""
    with Scene(home) as scene:
        yield scene
