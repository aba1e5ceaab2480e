"""A TCP load balancer that checks /ready. Like a real one, it leaves open connections alone when a node fails the check."""

import asyncio
import itertools
import multiprocessing
import threading
from contextlib import closing, contextmanager, suppress
from multiprocessing.managers import BaseManager

from .http1 import encode_request

CHECK_EVERY_S = 0.5
CHECK_TIMEOUT_S = 2


@contextmanager
def balancer(port, nodes, log):
    """A `Balancer` in a process of its own. Among a test's threads it would wait so long for the interpreter that its checks fail."""

    class Process(BaseManager):
        pass

    Process.register("balancer", lambda: Balancer(port, nodes, log))
    with Process(ctx=multiprocessing.get_context("fork")) as process:
        yield process.balancer()


class Balancer:
    """It gives each new connection to the next ready node. `log` gets a sentence whenever a check changes its verdict."""

    def __init__(self, port, nodes, log):
        self.log = log
        self.ready = set(nodes)
        self.turns = itertools.cycle(nodes)
        #: For each client's connection: its node, and the path of its first request.
        self.links = {}
        #: The loop itself keeps no task alive.
        self.tasks = set()
        self.loop = asyncio.new_event_loop()
        threading.Thread(target=self.loop.run_forever, daemon=True).start()
        self._run(asyncio.start_server(self._serve, "127.0.0.1", port, backlog=1024))
        self.checks = [asyncio.run_coroutine_threadsafe(self._check(node), self.loop) for node in nodes]

    def ready_count(self):
        return len(self.ready)

    def paths(self, names):
        """The first path of each open connection to the nodes with these names."""
        return [path for node, path in self.links.copy().values() if node.name in names]

    def drop_connections(self):
        self._run(self._drop())

    def _run(self, coroutine):
        asyncio.run_coroutine_threadsafe(coroutine, self.loop).result()

    async def _drop(self):
        while self.links:
            client, _ = self.links.popitem()
            client.transport.abort()

    async def _check(self, node):
        while True:
            is_ready = False
            with suppress(OSError, asyncio.TimeoutError):
                is_ready = await asyncio.wait_for(probe_ready(node), CHECK_TIMEOUT_S)
            if is_ready != (node in self.ready):
                self.ready = self.ready ^ {node}
                self.log(f"{node.name} is {'ready' if is_ready else 'not ready'}")
            await asyncio.sleep(CHECK_EVERY_S)

    async def _serve(self, from_client, client):
        task = asyncio.current_task()
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)
        with closing(client), suppress(OSError):
            first_line = await from_client.readline()
            if not first_line or not self.ready:
                return
            node = next(node for node in self.turns if node in self.ready)
            from_node, to_node = await asyncio.open_connection(node.host, node.port)
            self.links[client] = node, first_line.split()[1].decode()
            to_node.write(first_line)
            await asyncio.gather(pump(from_client, to_node), pump(from_node, client))
            self.links.pop(client, None)


async def probe_ready(node):
    reader, writer = await asyncio.open_connection(node.host, node.port)
    with closing(writer):
        writer.write(encode_request("GET", "/ready"))
        return b" 200 " in await reader.readline()


async def pump(reader, writer):
    with closing(writer), suppress(OSError):
        while piece := await reader.read(1 << 16):
            writer.write(piece)
            await writer.drain()
