"""The jobs of test_redis_jobs.py: `redis_jobs.py JOB PORT` does one.

Each job has a process of its own, because workers take over the signals, the logging and the settings of theirs.
"""

import asyncio
import operator
import sys
import threading
import time

import redis

JOB, PORT = sys.argv[1], int(sys.argv[2])
URL = f"redis://127.0.0.1:{PORT}"
LIMIT = 30


def client(**options):
    return redis.Redis("127.0.0.1", PORT, socket_timeout=LIMIT, **options)


def add(one, other):
    return one + other


def redis_py_locks():
    lock = client().lock("lock", timeout=20)
    assert lock.acquire() and not client().lock("lock").acquire(blocking=False)
    assert lock.extend(10) and lock.owned()
    lock.release()
    assert client().exists("lock") == 0


def redis_py_caches_on_the_client():
    from redis.cache import CacheConfig

    cached, other = client(protocol=3, cache_config=CacheConfig()), client()
    other.set("cached", "1")
    assert cached.get("cached") == b"1" and cached.get("cached") == b"1"
    other.set("cached", "2")
    end = time.monotonic() + LIMIT
    while cached.get("cached") != b"2":
        assert time.monotonic() < end


def celery_runs_a_task():
    from celery import Celery
    from celery.contrib.testing.worker import start_worker

    app = Celery("jobs", broker=URL + "/1", backend=URL + "/1")
    task = app.task(name="add")(add)
    with start_worker(app, perform_ping_check=False, pool="solo"):
        assert task.delay(2, 3).get(timeout=LIMIT) == 5
        assert task.apply_async((4, 5), countdown=1).get(timeout=LIMIT) == 9


def rq_runs_a_job():
    from rq import Queue, SimpleWorker

    # A worker sends CLIENT LIST, which is the admin's.
    admin = client(password="the operator's")
    queue = Queue("rq", connection=admin)
    job = queue.enqueue(operator.add, 2, 3)
    SimpleWorker([queue], connection=admin).work(burst=True)
    assert job.return_value(refresh=True) == 5, job.get_status()
    assert job.latest_result(timeout=LIMIT).return_value == 5


def taskiq_runs_tasks_from_a_stream():
    from taskiq.api import run_receiver_task
    from taskiq_redis import RedisAsyncResultBackend, RedisStreamBroker

    async def run():
        broker = RedisStreamBroker(URL + "/11").with_result_backend(RedisAsyncResultBackend(URL + "/11"))
        task = broker.register_task(lambda one, other: one + other, "sum")
        await broker.startup()
        worker = asyncio.create_task(run_receiver_task(broker))
        sent = [await task.kiq(number, 3) for number in range(20)]
        assert [(await one.wait_result(0.02, LIMIT)).return_value for one in sent] == list(range(3, 23))
        async with asyncio.timeout(LIMIT):
            while client(db=11).xpending("taskiq", "taskiq")["pending"]:
                await asyncio.sleep(0.01)
        worker.cancel()
        await broker.shutdown()

    asyncio.run(run())


def faststream_reads_a_stream_alone_and_in_a_group():
    from faststream.redis import RedisBroker, StreamSub

    async def run():
        broker, received = RedisBroker(URL + "/12", logger=None), asyncio.Queue()

        @broker.subscriber(stream=StreamSub("orders", group="shop", consumer="one"))
        @broker.publisher(stream=StreamSub("bills", maxlen=100))
        async def bill(number: int):
            return 2 * number

        @broker.subscriber(stream=StreamSub("bills", last_id="0"))
        async def receive(number: int):
            await received.put(number)

        await broker.start()
        for number in range(20):
            await broker.publish(number, stream="orders")
        assert [await asyncio.wait_for(received.get(), LIMIT) for _ in range(20)] == list(range(0, 40, 2))
        await broker.stop()

    asyncio.run(run())


def bullmq_runs_jobs():
    from bullmq import Queue, Worker

    async def double(job, _):
        if job.name == "shaky" and job.attemptsMade == 0:
            raise ValueError("the first attempt fails")
        return 2 * job.data["number"]

    async def run():
        options, results = {"connection": URL + "/13"}, asyncio.Queue()
        queue, worker = Queue("bull", options), Worker("bull", double, options)
        worker.on("completed", lambda job, result: results.put_nowait(result))
        await queue.add("plain", {"number": 1})
        await queue.add("late", {"number": 2}, {"delay": 200})
        await queue.add("shaky", {"number": 3}, {"attempts": 2})
        assert sorted([await asyncio.wait_for(results.get(), LIMIT) for _ in range(3)]) == [2, 4, 6]
        await worker.close()
        await queue.close()

    asyncio.run(run())
    events = [fields[b"event"] for _, fields in client(db=13).xrange("bull:bull:events")]
    assert events.count(b"completed") == 3, events


def huey_runs_a_task():
    from huey import RedisHuey

    huey = RedisHuey("huey", url=URL + "/2")
    result = huey.task()(add)(2, 3)
    later = huey.task(name="later")(add).schedule((1, 1), delay=60)
    huey.execute(huey.dequeue())
    assert result.get(blocking=True, timeout=LIMIT) == 5 and later.get() is None


async def arq_sum(_, one, other):
    return one + other


def arq_runs_a_job():
    from arq import create_pool
    from arq.connections import RedisSettings
    from arq.worker import Worker, func

    settings = RedisSettings(port=PORT, database=3)

    async def run():
        pool = await create_pool(settings)
        job = await pool.enqueue_job("arq_sum", 2, 3)
        worker = Worker(
            [func(arq_sum, name="arq_sum")], redis_settings=settings, burst=True, poll_delay=0.05, handle_signals=False
        )
        await worker.main()
        assert await job.result(timeout=LIMIT) == 5
        await worker.close()
        await pool.aclose()

    asyncio.run(run())


def dramatiq_runs_an_actor():
    import dramatiq
    from dramatiq.brokers.redis import RedisBroker

    broker = RedisBroker(url=URL + "/4")
    done = threading.Event()
    actor = dramatiq.actor(lambda: done.set(), actor_name="done", broker=broker)
    worker = dramatiq.Worker(broker, worker_timeout=100)
    worker.start()
    actor.send()
    assert done.wait(LIMIT)
    worker.stop()


def saq_runs_a_job():
    from saq import Queue, Worker

    async def double(_, *, number):
        return 2 * number

    async def run():
        queue = Queue.from_url(URL + "/5")
        await queue.connect()
        worker = Worker(queue, functions=[("double", double)])
        task = asyncio.create_task(worker.start())
        # A worker begins with a sweep, which aborts a job that it has taken and not yet marked as active.
        while not await queue.redis.exists(queue.namespace("sweep")):
            await asyncio.sleep(0.01)
        assert await queue.apply("double", number=4, timeout=LIMIT) == 8
        await worker.stop()
        task.cancel()
        await queue.disconnect()

    asyncio.run(run())


def apscheduler_keeps_jobs():
    from apscheduler.jobstores.redis import RedisJobStore
    from apscheduler.schedulers.background import BackgroundScheduler

    scheduler = BackgroundScheduler(jobstores={"default": RedisJobStore(db=6, port=PORT)})
    scheduler.start()
    scheduler.add_job(print, "interval", seconds=1000, id="one")
    assert [job.id for job in scheduler.get_jobs()] == ["one"]
    ran = client(db=6).zcard("apscheduler.run_times")
    scheduler.remove_job("one")
    scheduler.shutdown()
    assert ran == 1 and client(db=6).zcard("apscheduler.run_times") == 0


def channels_reach_a_group():
    from channels_redis.core import RedisChannelLayer

    async def run():
        layer = RedisChannelLayer(hosts=[URL + "/7"])
        mine = await layer.new_channel()
        await layer.group_add("room", mine)
        await layer.group_send("room", {"type": "chat", "text": "hello"})
        message = await asyncio.wait_for(layer.receive(mine), LIMIT)
        assert message["text"] == "hello"
        await layer.close_pools()

    asyncio.run(run())


def channels_publish_to_a_group():
    from channels_redis.pubsub import RedisPubSubChannelLayer

    async def run():
        layer = RedisPubSubChannelLayer(hosts=[URL])
        mine = await layer.new_channel()
        await layer.group_add("room", mine)
        await layer.group_send("room", {"type": "chat", "text": "hello"})
        message = await asyncio.wait_for(layer.receive(mine), LIMIT)
        assert message["text"] == "hello"
        await layer.flush()

    asyncio.run(run())


def limits_count_requests():
    from limits import parse, storage, strategies

    for kind in strategies.FixedWindowRateLimiter, strategies.MovingWindowRateLimiter:
        limiter = kind(storage.storage_from_string(URL + "/8"))
        rule = parse("3/hour")
        assert [limiter.hit(rule, kind.__name__) for _ in range(4)] == [True] * 3 + [False]


def flask_limiter_refuses():
    from flask import Flask
    from flask_limiter import Limiter

    app = Flask("limited")
    limiter = Limiter(lambda: "me", app=app, storage_uri=URL + "/9", default_limits=["2/hour"])
    app.route("/")(lambda: "hello")
    asker = app.test_client()
    assert [asker.get("/").status_code for _ in range(3)] == [200, 200, 429] and limiter


def python_redis_lock_locks():
    import redis_lock

    with redis_lock.Lock(client(), "mine", expire=20) as lock:
        assert lock.locked() and not redis_lock.Lock(client(), "mine").acquire(blocking=False)
    assert not redis_lock.Lock(client(), "mine").locked()


def django_redis_caches():
    import django
    from django.conf import settings

    settings.configure(CACHES={"default": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": URL + "/10"}})
    django.setup()
    from django.core.cache import cache

    cache.set("a", {"x": 1}, 30)
    assert cache.get("a") == {"x": 1} and cache.ttl("a") > 20
    cache.set("n", 1)
    assert cache.incr("n") == 2 and sorted(cache.keys("*")) == ["a", "n"]
    assert cache.delete_pattern("*") == 2


globals()[JOB]()
