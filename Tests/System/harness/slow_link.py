#!/usr/bin/env python3
"""A TCP relay that makes a server on this machine look far away, and on request also faulty.

    slow_link.py 7000 6660 --round-trip 150 --jitter 0.1

It delays only data. The kernel answers a TCP handshake at once.
"""

import argparse
import errno
import gc
import heapq
import itertools
import os
import random
import resource
import select
import signal
import socket
import sys
import time
from contextlib import suppress

HOST = "127.0.0.1"
CHUNK_BYTES = 1 << 16
#: Like a TCP window: with so many bytes on their way, the relay stops reading from the sender.
WINDOW_BYTES = 4 << 20
#: A paused server stands still for 75 ms in every 100.
STOPPED_S, RUNNING_S = 0.075, 0.025


class End:
    """One of the two sockets of a relayed connection, and the bytes on their way to it."""

    def __init__(self, connection, is_client):
        connection.setblocking(False)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket = connection
        self.is_client = is_client
        self.peer = None
        self.receives_events = False
        #: No later chunk may arrive before this time.
        self.last_due = 0
        self.bytes_in_flight = 0
        #: These bytes are due, but the kernel has no space for them yet.
        self.unsent = bytearray()
        self.is_reading = True
        self.closes_when_sent = False
        self.is_closed = False
        self.interest = 0


class Relay:
    """One thread serves all connections. asyncio would not do, because it rounds each timer up to a millisecond."""

    def __init__(self, options):
        self.options = options
        self.random = random.Random(options.seed)
        self.listener = socket.create_server((HOST, options.listen_port), backlog=8192)
        self.listener.setblocking(False)
        self.poller = select.epoll()
        self.poller.register(self.listener, select.EPOLLIN)
        self.ends = {}
        self.timers = []
        #: Timers with the same time fire in the order of their numbers.
        self.numbers = itertools.count()
        self.now = time.monotonic

    def run(self):
        while True:
            timeout_s = self.fire_timers()
            # Unlike epoll, select takes its timeout in microseconds.
            is_ready, _, _ = select.select([self.poller], [], [], timeout_s)
            if is_ready:
                self.serve_sockets()

    def stop_server(self):
        os.kill(self.options.pause, signal.SIGSTOP)
        self.schedule(self.now() + STOPPED_S, self.continue_server)

    def continue_server(self):
        os.kill(self.options.pause, signal.SIGCONT)
        self.schedule(self.now() + RUNNING_S, self.stop_server)

    def schedule(self, due, function, *arguments):
        heapq.heappush(self.timers, (due, next(self.numbers), function, arguments))

    def fire_timers(self):
        """Returns the seconds until the next one, if there is one."""
        while self.timers:
            left_s = self.timers[0][0] - self.now()
            if left_s > 0:
                return left_s
            _, _, function, arguments = heapq.heappop(self.timers)
            function(*arguments)
        return None

    def serve_sockets(self):
        # A short batch keeps the timers punctual while a crowd connects.
        for descriptor, events in self.poller.poll(0, 16):
            if descriptor == self.listener.fileno():
                self.accept()
                continue
            end = self.ends[descriptor]
            if end.is_reading and events & ~select.EPOLLOUT:
                self.receive(end)
            if end.unsent:
                self.flush(end)

    def accept(self):
        connection, _ = self.listener.accept()
        client = End(connection, is_client=True)
        server = End(socket.socket(), is_client=False)
        client.peer = server
        server.peer = client
        error = server.socket.connect_ex((HOST, self.options.target_port))
        if error not in (0, errno.EINPROGRESS):
            raise OSError(error, os.strerror(error))
        for end in (client, server):
            self.ends[end.socket.fileno()] = end
            self.update_interest(end)

    def receive(self, end):
        """An empty chunk stands for the end of the connection, which travels as slowly as data."""
        try:
            chunk = end.socket.recv(CHUNK_BYTES)
        except BlockingIOError:
            return
        except OSError:
            chunk = b""
        if end.is_client and b"/subscribe/" in chunk.partition(b"\n")[0]:
            end.receives_events = True
        receiver = end.peer
        receiver.last_due = max(receiver.last_due, self.now() + self.delay_s(receiver))
        receiver.bytes_in_flight += len(chunk)
        self.schedule(receiver.last_due, self.deliver, receiver, chunk)
        end.is_reading = bool(chunk)
        self.update_interest(end)

    def delay_s(self, receiver):
        jitter = self.random.uniform(-self.options.jitter, self.options.jitter)
        delay_ms = self.options.round_trip / 2 * (1 + jitter)
        if receiver.receives_events:
            delay_ms += self.options.delay_events
        return delay_ms / 1000

    def deliver(self, end, chunk):
        if end.is_closed:
            return
        end.unsent += chunk
        end.closes_when_sent = not chunk
        self.flush(end)

    def flush(self, end):
        try:
            count = end.socket.send(end.unsent)
        except BlockingIOError:
            count = 0
        except OSError:
            # The next read finds the broken connection.
            count = len(end.unsent)
        del end.unsent[:count]
        end.bytes_in_flight -= count
        self.update_interest(end)
        self.update_interest(end.peer)
        if end.closes_when_sent and not end.unsent:
            # Closing waits until the batch of events is over, because the batch may still name these sockets.
            self.schedule(0, self.close, end)

    def update_interest(self, end):
        interest = 0
        if end.is_reading and end.peer.bytes_in_flight < WINDOW_BYTES:
            interest |= select.EPOLLIN
        if end.unsent:
            interest |= select.EPOLLOUT
        if interest == end.interest:
            return
        # A socket without any interest leaves the poller, which would otherwise report its hang-up again and again.
        if end.interest:
            self.poller.unregister(end.socket)
        if interest:
            self.poller.register(end.socket, interest)
        end.interest = interest

    def close(self, end):
        if end.is_closed:
            return
        for each in (end, end.peer):
            del self.ends[each.socket.fileno()]
            each.socket.close()
            each.is_closed = True
        # The garbage collector is off, so nothing else would free this cycle.
        end.peer.peer = None


def parse_options():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("listen_port", type=int, help="with 0, the kernel chooses it")
    parser.add_argument("target_port", type=int)
    parser.add_argument("--round-trip", type=float, default=25, metavar="MS", help="each direction takes half of it")
    parser.add_argument(
        "--jitter", type=float, default=0, metavar="PART", help="with 0.1, each delay varies by up to 10 %%"
    )
    parser.add_argument(
        "--delay-events", type=float, default=0, metavar="MS", help="delay the data of event streams by so much more"
    )
    parser.add_argument("--pause", type=int, metavar="PID", help="stop this process for 75 ms in every 100")
    parser.add_argument("--seed", type=int, default=1)
    return parser.parse_args()


def main():
    options = parse_options()
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    # A collection among 10,000 sockets would show in the latencies.
    gc.disable()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    relay = Relay(options)
    try:
        if options.pause:
            relay.stop_server()
        print(f"slow_link listening addr={HOST}:{relay.listener.getsockname()[1]}", flush=True)
        with suppress(KeyboardInterrupt):
            relay.run()
    finally:
        if options.pause:
            with suppress(ProcessLookupError):
                os.kill(options.pause, signal.SIGCONT)


if __name__ == "__main__":
    main()
