#!/usr/bin/env python3
"""tls-idle.py PID PORT PATH COUNT: opens event streams over TLS, and prints the resident bytes that each adds to the process.

{key} in PATH becomes another key for each stream.
"""
import re, resource, socket, ssl, sys, time

pid, port, path, count = sys.argv[1:]
resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
context.check_hostname, context.verify_mode = False, ssl.CERT_NONE


def resident():
    """Without pages of code, which come and go."""
    return 1024 * sum(map(int, re.findall(r"Rss(?:Anon|Shmem):\s+(\d+)", open(f"/proc/{pid}/status").read())))


def listen(key):
    plain = socket.create_connection(("127.0.0.1", port), 30)
    plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    stream = context.wrap_socket(plain)
    stream.sendall(f"GET {path.format(key=key)} HTTP/1.1\r\nHost: localhost\r\nAccept: text/event-stream\r\n\r\n".encode())
    if not (head := stream.recv(4096)).startswith(b"HTTP/1.1 200"):
        sys.exit(f"stream {key} was refused: {head[:100]}")
    return stream


# The first handshake loads code, which is no cost of a listener.
first = listen("first")
before = resident()
streams = [listen(key) for key in range(int(count))]
time.sleep(3)
print((resident() - before) // len(streams))
