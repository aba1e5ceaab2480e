"""Damages the files of a member that does not run, as a bad disk or a careless restore would."""

import glob
import os
import shutil
from contextlib import suppress

NATS = "engine/streams/jetstream"
#: The patterns of each kind of file, below a member's --dir.
KINDS = {
    "journal": ["journal/*.log"],
    "snapshot": ["storage.db"],
    "manifest": ["manifest"],
    "cluster": ["cluster"],
    "position": ["strong-position"],
    "stream": [f"{NATS}/NEEDLETAIL/streams/*/msgs/*.blk"],
    "raft-log": [f"{NATS}/SYSTEM/_js_/*/msgs/*.blk"],
    "raft-snapshot": [f"{NATS}/SYSTEM/_js_/*/snapshots/*"],
    "nats-index": [f"{NATS}/**/*.idx", f"{NATS}/**/index.db", f"{NATS}/**/meta.*"],
}


def files_of(directory, kind):
    """The files of a kind that are not empty, the largest first."""
    paths = [path for pattern in KINDS[kind] for path in glob.glob(os.path.join(directory, pattern), recursive=True)]
    return sorted(filter(size_of, paths), key=size_of, reverse=True)


def size_of(path):
    """A member that runs may delete the file at any time."""
    with suppress(FileNotFoundError):
        return os.path.getsize(path)
    return 0


def used_bytes(path):
    """A journal ends with the zeros that it has reserved."""
    with open(path, "rb") as file:
        return len(file.read().rstrip(b"\0"))


def flip(path, fraction):
    """Flips one bit, at this fraction of the file's contents."""
    offset = int(used_bytes(path) * fraction)
    with open(path, "r+b") as file:
        byte = os.pread(file.fileno(), 1, offset)[0]
        os.pwrite(file.fileno(), bytes([byte ^ 1]), offset)


def cut(path, fraction):
    """Keeps this fraction of the file's contents."""
    os.truncate(path, int(used_bytes(path) * fraction))


class Backup:
    """A copy of a file or a folder, which can later take the place of the original."""

    def __init__(self, path, copy_path):
        self.path, self.copy_path = path, copy_path
        self.copy(path, copy_path)

    def restore(self):
        self.copy(self.copy_path, self.path)

    @staticmethod
    def copy(source, target):
        if not os.path.isdir(source):
            os.makedirs(os.path.dirname(os.path.abspath(target)), exist_ok=True)
            shutil.copy(source, target)
            return
        shutil.rmtree(target, ignore_errors=True)
        shutil.copytree(source, target)
