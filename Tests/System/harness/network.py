"""A private network, in which each member of a cluster can have an address and a test can cut links. For root."""

import ctypes
import os
import subprocess
from contextlib import ExitStack, contextmanager

from . import ports

# sched.h
CLONE_FS = 0x200
CLONE_NEWNS = 0x20000
CLONE_NEWNET = 0x40000000

#: The address at which the members reach the test.
HUB_HOST = "10.66.0.100"
SET_UP = f"""
    mount --make-rprivate /
    ip link set lo up
    ip link add hub type bridge
    ip addr add {HUB_HOST}/24 dev hub
    ip link set hub address 02:00:00:00:00:01 up
"""

libc = ctypes.CDLL(None, use_errno=True)
is_inside = False


def has_network():
    """Whether the test runs in a private network."""
    return is_inside


def is_allowed():
    probe = "unshare -mn sh -c 'ip link add hub type bridge && ip link add v1 type veth && nsenter -V'"
    return subprocess.run(probe, shell=True, capture_output=True).returncode == 0


def call(function, *arguments):
    if function(*arguments) != 0:
        code = ctypes.get_errno()
        raise OSError(code, f"{function.__name__}: {os.strerror(code)}")


@contextmanager
def private_network():
    """Moves this thread into new network and mount namespaces, and back. Its new threads and children inherit them.

    Disks that a test mounts end with the namespace. Where the machine allows no namespaces, the test stays on loopback.
    """
    global is_inside
    if not is_allowed():
        yield
        return
    with ExitStack() as stack:
        # Entering a mount namespace resets the working directory.
        stack.callback(os.chdir, os.getcwd())
        for kind in "net", "mnt":
            outer = stack.enter_context(open(f"/proc/thread-self/ns/{kind}"))
            stack.callback(call, libc.setns, outer.fileno(), 0)
        # A thread may only change its mount namespace while it shares its root folder with no other.
        stack.callback(call, libc.unshare, CLONE_FS)
        call(libc.unshare, CLONE_NEWNS | CLONE_NEWNET)
        subprocess.run(["sh", "-ec", SET_UP], check=True)
        stack.enter_context(ports.separate_claims())
        was_inside, is_inside = is_inside, True
        try:
            yield
        finally:
            is_inside = was_inside
