"""A web server of the test's own. For a browser, it is another origin than the node's."""

import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Files(BaseHTTPRequestHandler):
    """It serves the texts in `server.files`, by their paths. Any other path is an empty page."""

    def do_GET(self):
        is_script = self.path.endswith((".js", ".mjs"))
        self.send_response(200)
        self.send_header("Content-Type", "text/javascript" if is_script else "text/html; charset=utf-8")
        self.end_headers()
        self.wfile.write(self.server.files.get(self.path, "").encode())

    def log_message(self, *_):
        pass


class Origin(ThreadingHTTPServer):
    """Use it with `with`."""

    def __init__(self, files=(), handler=Files):
        super().__init__(("127.0.0.1", 0), handler)
        self.files = dict(files)
        self.url = f"http://127.0.0.1:{self.server_port}"
        threading.Thread(target=self.serve_forever, args=[0.05], daemon=True).start()

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()
