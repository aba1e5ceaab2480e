"""A node in which everything that has a limit is tiny, so that a few clients fill it."""

from . import until

SHARD_COUNTS = (1, 4)
VALUE_BYTES_MAX = 256 << 10
VALUES_IN_CLIENT_MEMORY = 8


def options(value_bytes_max=VALUE_BYTES_MAX, bandwidth="200Mbit"):
    """--test-scarcity shrinks the limits that have no option of their own."""
    return [
        "--test-scarcity",
        "--max-value",
        str(value_bytes_max),
        "--test-limit",
        f"body-budget={2 * value_bytes_max}",
        "--client-memory",
        str(VALUES_IN_CLIENT_MEMORY * value_bytes_max),
        "--stream-buffer",
        "1KiB",
        "--test-limit",
        "pipeline-depth=16",
        *(["--bandwidth", bandwidth] if bandwidth else []),
        # Tests move the clock. And a connection that the node has forgotten must stay open, so that they notice it.
        "--test-routes",
        "--test-limit",
        "idle-timeout=1d",
    ]


def request_with_retries(client, method, path, *more, **named):
    """Repeats a request while it is refused for lack of capacity, and returns the first other reply."""

    def attempt():
        reply = client.request(method, path, *more, **named)
        return reply.status not in (429, 503) and reply

    return until(attempt, f"{method} {path} is always refused", pause=0.01)


def metric(node, name):
    """The sum over all labels."""
    reply = request_with_retries(node, "GET", "/metrics", headers=["Accept: text/plain"])
    starts = (f"needletail_{name} ", f"needletail_{name}{{")
    values = [float(line.split()[-1]) for line in reply.body.decode().splitlines() if line.startswith(starts)]
    if not values:
        raise AssertionError(f"there is no metric {name}: {reply}")
    return int(sum(values))
