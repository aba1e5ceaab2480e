"""Control groups with the limits of a small machine. They need root."""

import os
from contextlib import ExitStack, contextmanager
from pathlib import Path

from .members import eventually


@contextmanager
def limited(name, cpus, memory_bytes=512 << 20):
    """A command that starts another within these limits, and the folders of its control group."""
    root, name, quota = Path("/sys/fs/cgroup"), f"needletail-{os.getpid()}-{name}", int(cpus * 100_000)
    if (root / "cgroup.controllers").exists():
        limits = {root / name / "cpu.max": f"{quota} 100000", root / name / "memory.max": memory_bytes}
    else:
        limits = {
            root / "cpu" / name / "cpu.cfs_quota_us": quota,
            root / "memory" / name / "memory.limit_in_bytes": memory_bytes,
        }
    folders = {file.parent for file in limits}
    with ExitStack() as stack:
        for folder in folders:
            folder.mkdir()
            stack.callback(eventually, lambda folder=folder: folder.rmdir() or True, "a group stays in use")
        for file, limit in limits.items():
            file.write_text(str(limit))
        enter = "".join(f"echo $$ >{folder}/cgroup.procs && " for folder in folders)
        yield ["sh", "-c", enter + 'exec "$@"', "sh"], folders
