"""The Python client of this tree."""

from harness.packages import find_httpx

find_httpx()
from needletail import Client  # noqa: E402, F401
