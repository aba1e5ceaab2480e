"""Installs the Python packages that test programs need."""

import fcntl
import importlib.util
import os
import subprocess
import sys
from contextlib import contextmanager

from . import TOP

PACKAGES = TOP + "/.build/python-client"


def pip(*words):
    subprocess.run([sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check", *words], check=True)


@contextmanager
def installing(folder):
    """One program at a time installs into a folder. The others wait until that is complete."""
    os.makedirs(os.path.dirname(folder), exist_ok=True)
    with open(folder + ".lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def find_httpx():
    """Makes `import httpx` work. Several programs may call it at once."""
    if importlib.util.find_spec("httpx"):
        return
    with installing(PACKAGES):
        if not os.path.isdir(PACKAGES + "/httpx"):
            pip("install", "--no-compile", "--target", PACKAGES, "httpx")
    sys.path.insert(0, PACKAGES)
