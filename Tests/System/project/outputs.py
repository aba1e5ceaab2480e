"""The output of the programs that run as tests. It stays in .build/logs."""

import re

TAIL_LINES = 60


def log_path(item):
    folder = item.config.rootpath / ".build/logs"
    folder.mkdir(parents=True, exist_ok=True)
    name = re.sub(r"[^a-z0-9]+", "-", item.name.lower().removeprefix("test_")).strip("-")
    return folder / f"{name}.log"


def tail(log):
    lines = log.read_text(errors="replace").splitlines()[-TAIL_LINES:]
    return "\n".join([f"--- the end of {log}", *(line[:600] for line in lines)])
