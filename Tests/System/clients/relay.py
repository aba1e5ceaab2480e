"""A network between a node and its clients that can be cut, silenced and counted."""

import socket
import struct
import threading
import time

from harness.ports import free_port


class Relay:
    """Use it with `with`."""

    def __init__(self, port):
        self.target = port
        self.port = free_port()
        self.links = set()
        #: The bytes that clients got.
        self.received = 0
        #: While this is true, new connections are closed at once.
        self.is_down = False
        #: How long each piece is held back, in either direction.
        self.delay_s = 0
        self.listener = socket.create_server(("127.0.0.1", self.port))
        threading.Thread(target=self.accept, daemon=True).start()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        # Closing alone would not wake the thread that accepts.
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()
        self.cut()

    def accept(self):
        while True:
            try:
                near, _ = self.listener.accept()
            except OSError:
                return
            if self.is_down:
                near.close()
                continue
            try:
                far = socket.create_connection(("127.0.0.1", self.target))
            except OSError:
                near.close()
                continue
            link = Link(near, far)
            self.links.add(link)
            for source, sink in [(near, far), (far, near)]:
                threading.Thread(target=self.pump, args=(link, source, sink), daemon=True).start()

    def pump(self, link, source, sink):
        try:
            while piece := source.recv(65536):
                time.sleep(self.delay_s)
                # What is silenced stays open, as when a laptop's network is gone.
                if not link.silent:
                    sink.sendall(piece)
                    self.received += len(piece) if sink is link.near else 0
        except OSError:
            pass
        if not link.silent or source is link.near:
            link.end()
            self.links.discard(link)

    def cut(self):
        """Every connection is reset."""
        for link in list(self.links):
            link.end(struct.pack("ii", 1, 0))

    def silence(self):
        """Nothing passes on the present connections. Those who connect again are served."""
        for link in list(self.links):
            link.silent = True


class Link:
    def __init__(self, near, far):
        self.near, self.far, self.silent = near, far, False

    def end(self, linger=None):
        for side in [self.near, self.far]:
            try:
                if linger:
                    side.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
                side.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass
            side.close()
