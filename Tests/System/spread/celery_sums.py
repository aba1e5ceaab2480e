"""celery_sums.py WORKER_URL CALLER_URL TIMEOUT_S: sends ten tasks to a worker, and prints their results as JSON.

Celery's worker takes over the logging, the environment and the default app of its process, so it can't run in pytest's.
"""

import json
import sys

from celery import Celery
from celery.contrib.testing.worker import start_worker

*urls, timeout_s = sys.argv[1:]
worker, caller = (Celery("jobs", broker=url, backend=url) for url in urls)


@worker.task(name="add")
def add(one, other):
    return one + other


with start_worker(worker, perform_ping_check=False, loglevel="error"):
    results = [caller.send_task("add", (number, 1)) for number in range(10)]
    sums = [result.get(timeout=int(timeout_s)) for result in results]
print(json.dumps(sums))
