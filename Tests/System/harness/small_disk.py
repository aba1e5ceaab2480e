"""A small file system on a loop device, which can be filled and whose power can be cut. For root."""

import errno
import fcntl
import os
import struct
import subprocess
from contextlib import ExitStack

from harness import until

# include/uapi/linux: EXT4_IOC_SHUTDOWN is _IOR('X', 125, __u32); 2 is "lose the log as well".
EXT4_IOC_SHUTDOWN = 0x8004587D
SHUTDOWN_WITHOUT_LOG = 2


def shell(*arguments):
    subprocess.run(arguments, check=True, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)


class Mount:
    """A small file system of its own, gone afterwards."""

    def __init__(self, work, kind, megabytes):
        self.path = os.path.join(work, "mount")
        self.image = os.path.join(work, "image")
        self.kind = kind
        os.mkdir(self.path)
        if kind == "tmpfs":
            shell("mount", "-t", "tmpfs", "-o", f"size={megabytes}m", "tmpfs", self.path)
        else:
            with open(self.image, "wb") as file:
                file.truncate(megabytes << 20)
            shell("mkfs.ext4", "-q", "-m", "0", self.image)
            self.mount()

    def mount(self):
        shell("mount", "-o", "loop,errors=remount-ro", self.image, self.path)

    def unmount(self):
        until(
            lambda: subprocess.run(["umount", self.path], stderr=subprocess.DEVNULL).returncode == 0,
            f"{self.path} can't be unmounted",
            seconds=20,
            pause=0.05,
        )
        # A mount namespace that began meanwhile keeps the file system, and `mount` would return it as it is.
        if subprocess.run(["losetup", "-j", self.image], capture_output=True).stdout:
            shell("cp", "--sparse=always", self.image, self.image + ".new")
            os.replace(self.image + ".new", self.image)

    def cut_power(self):
        """What was not synced is lost from here on."""
        fd = os.open(self.path, os.O_RDONLY)
        try:
            fcntl.ioctl(fd, EXT4_IOC_SHUTDOWN, struct.pack("I", SHUTDOWN_WITHOUT_LOG))
        finally:
            os.close(fd)

    def fill(self):
        """Takes all space but a little."""
        with open(os.path.join(self.path, "ballast"), "wb", buffering=0) as file:
            try:
                while True:
                    file.write(b"x" * 65536)
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise

    def free(self):
        os.remove(os.path.join(self.path, "ballast"))


class StallingDisk:
    """A file system at `path` that stalls as a cloud volume does: the page cache takes writes, and syncs wait.

    Its image lies on a second file system, which `stall` freezes. Unlike a preloaded library, that reaches the engine too.
    """

    def __init__(self, work):
        self.work = work

    def __enter__(self):
        with ExitStack() as mounts:
            self.below = Mount(self.work, "ext4", 2500)
            mounts.callback(self.below.unmount)
            above = Mount(self.below.path, "ext4", 2000)
            mounts.callback(above.unmount)
            self.path = above.path
            self.mounts = mounts.pop_all()
        return self

    def __exit__(self, *_):
        self.mounts.close()

    def stall(self, seconds):
        """A shell in a session of its own thaws the disk, even if this program is killed."""
        script = f'fsfreeze --freeze "$0" && sleep {seconds} && fsfreeze --unfreeze "$0"'
        freezer = subprocess.Popen(["sh", "-c", script, self.below.path], start_new_session=True)
        if freezer.wait() != 0:
            raise OSError(f"{self.below.path} cannot be frozen")
