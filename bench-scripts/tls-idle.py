#!/usr/bin/env python3
"""tls-idle.py PID PORT COUNT [nchan]: opens so many live streams over TLS, and says what each costs the process and the kernel, and how
long one write takes to reach the last of them, over TLS and in the clear."""
import re, resource, select, socket, ssl, sys, time

pid, port, count = map(int, sys.argv[1:4])
is_nchan = sys.argv[4:] == ["nchan"]
resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
context = ssl.create_default_context()
context.check_hostname, context.verify_mode = False, ssl.CERT_NONE


def resident():
    return int(re.search(r"VmRSS:\s+(\d+)", open(f"/proc/{pid}/status").read())[1])


def slab():
    text = open("/proc/meminfo").read()
    return int(re.search(r"^Slab:\s+(\d+)", text, re.M)[1])


def listen(secure):
    raw = socket.create_connection(("127.0.0.1", port))
    line = context.wrap_socket(raw) if secure else raw
    line.sendall(b"GET /subscribe?topic=default/idle HTTP/1.1\r\nHost: localhost\r\nAccept: text/event-stream\r\n\r\n")
    while (b": hi" if is_nchan else b"retry") not in line.recv(4096):
        pass
    line.setblocking(False)
    return line


def write(lines):
    """Milliseconds until the last one has the event."""
    writer = socket.create_connection(("127.0.0.1", port))
    waits = {line.fileno(): line for line in lines}
    poll = select.epoll()
    for number in waits:
        poll.register(number, select.EPOLLIN)
    start = time.monotonic()
    writer.sendall(b"SET idle now\r\n")
    last = start
    while waits and time.monotonic() - start < 20:
        for number, _ in poll.poll(1):
            line = waits.get(number)
            try:
                if line and b"now" in line.recv(65536):
                    last = time.monotonic()
                    del waits[number]
                    poll.unregister(number)
            except (ssl.SSLWantReadError, BlockingIOError):
                pass
    assert not waits, f"{len(waits)} heard nothing"
    return 1000 * (last - start)


for secure in (True,) if is_nchan else (False, True):
    before, kernel = resident(), slab()
    lines = [listen(secure) for _ in range(count)]
    time.sleep(3)
    each = (resident() - before) * 1024 / count
    both = each + (slab() - kernel) * 1024 / count / 2  # Half of the kernel's is the client's.
    name = "nchan over TLS" if is_nchan else "TLS" if secure else "plain"
    print(f"{count} idle listeners, {name}: {each / 1024:.1f} KB each in the process, {both / 1024:.1f} KB with the kernel's")
    if not is_nchan:
        print(f"  one write reaches the last after {sorted(write(lines) for _ in range(5))[2]:.0f} ms")
    for line in lines:
        line.close()
    time.sleep(1)
