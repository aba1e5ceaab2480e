"""Job queues, locks, limiters and schedulers that people use with Redis: each does a real job of redis_jobs.py."""

import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from clients.node import Node
from harness.machine import need

pytestmark = pytest.mark.all

MODULE_BY_JOB = {
    "redis_py_locks": "redis",
    "redis_py_caches_on_the_client": "redis",
    "celery_runs_a_task": "celery",
    "rq_runs_a_job": "rq",
    "huey_runs_a_task": "huey",
    "arq_runs_a_job": "arq",
    "dramatiq_runs_an_actor": "dramatiq",
    "saq_runs_a_job": "saq",
    "apscheduler_keeps_jobs": "apscheduler",
    "channels_reach_a_group": "channels_redis",
    "channels_publish_to_a_group": "channels_redis",
    "limits_count_requests": "limits",
    "flask_limiter_refuses": "flask_limiter",
    "python_redis_lock_locks": "redis_lock",
    "django_redis_caches": "django_redis",
    "taskiq_runs_tasks_from_a_stream": "taskiq_redis",
    "faststream_reads_a_stream_alone_and_in_a_group": "faststream",
    "bullmq_runs_jobs": "bullmq",
}


@pytest.fixture(scope="module")
def node():
    with Node("--shards", "2", "--scripts", "everyone") as started:
        yield started


@pytest.mark.parametrize("job", MODULE_BY_JOB)
def test_job(node, job):
    need(find_spec(MODULE_BY_JOB[job]), MODULE_BY_JOB[job])
    command = [sys.executable, Path(__file__).with_name("redis_jobs.py"), job, str(node.port)]
    ended = subprocess.run(command, stderr=subprocess.PIPE, text=True, timeout=600)
    print(ended.stderr)
    assert ended.returncode == 0, ended.stderr.strip().rpartition("\n")[2]
