"""The Python client of this tree."""

import sys

from harness import TOP
from harness.packages import find_httpx

find_httpx()
sys.path.insert(0, TOP + "/clients/python")
from needletail import Client  # noqa: E402, F401
