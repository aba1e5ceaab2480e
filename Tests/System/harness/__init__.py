"""What the Python programs share. It uses the standard library only.

`run` runs the cases. `node` starts servers, and `members` and `spread` start clusters. `http1`, `resp` and `listeners`
talk to them, `receiver` takes their hooks, and `ports` finds free ports. `bystander` is the honest client beside an attack.
`raft` asks the engines of a cluster who leads the strong log.
"""

import os
import time

TOP = os.path.abspath(os.path.join(__file__, "../../../.."))
TIMEOUT_S = 30
#: `./dev measure` sets it, on a quiet machine. Only then may a test judge speed, wake-ups or a tight bound on memory.
MEASURING = os.environ.get("NEEDLETAIL_MEASURE") == "1"
#: All random input comes from it. `./dev soak` sets new ones.
SEED = int(os.environ.get("NEEDLETAIL_SEED") or 1)


class Failure(Exception):
    """What a test found; the text is for a person."""


def until(condition, what, node=None, seconds=TIMEOUT_S, pause=0.002):
    """Waits for the thing; gives up loudly."""
    end = time.monotonic() + seconds
    while True:
        answer = condition()
        if answer:
            return answer
        if time.monotonic() > end:
            raise Failure(what + (f"; its log:\n{node.log()}" if node else ""))
        time.sleep(pause)
