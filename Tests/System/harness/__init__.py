"""What the tests and the benchmarks share. Benchmarks run without pytest, so they can't use `machine` or its importers.

`node` starts servers, and `members` and `spread` start clusters. `http1`, `resp` and `subscribers` talk to them, and
`receiver` takes their hooks. `ports` finds free ports. `limits` confines a node, `scarcity` makes its pools tiny, and
`slow_link` makes it look far away. `bystander` is the honest client beside an attack. `browser` drives Chromium, and
`postgres` starts PostgreSQL.
"""

import os
import time
from pathlib import Path

#: The root of the repository. The benchmarks reach this package through a link.
TOP = str(Path(__file__).resolve().parents[3])
TIMEOUT_S = 30
#: `./dev measure` sets it, on a quiet machine. Only then may a test judge speed, wake-ups or a tight bound on memory.
MEASURING = os.environ.get("NEEDLETAIL_MEASURE") == "1"
#: All random input comes from it. `./dev soak` sets new ones.
SEED = int(os.environ.get("NEEDLETAIL_SEED") or 1)


def until(condition, what, node=None, seconds=TIMEOUT_S, pause=0.002):
    """Waits for the thing; gives up loudly."""
    __tracebackhide__ = True
    end = time.monotonic() + seconds
    while True:
        result = condition()
        if result:
            return result
        if time.monotonic() > end:
            raise AssertionError(what + (f"; its log:\n{node.log()}" if node else ""))
        time.sleep(pause)
