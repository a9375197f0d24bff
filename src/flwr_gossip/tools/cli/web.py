"""``flwr-gossip watch --web``: the report of a run as a web page that follows the run."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from html import escape
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Lock

from flwr_gossip.server_free.errors import RunError
from flwr_gossip.server_free.runs.pending import read_pending

PORT = 8350


def serve_report(run: Callable[[], Path], port: int = PORT) -> ThreadingHTTPServer:
    """Return a server on loopback for the report of a run; if the port is in use, on another one.

    ``run`` returns the folder of the run. It is called for each request, so the page can go on to
    the next run.
    """
    from flwr_gossip.tools.report import page, read_all

    drawing = Lock()  # matplotlib's settings are shared by all threads

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            # With another host name, a web site could read the page through the user's browser.
            host = self.headers.get("Host", "").partition(":")[0]
            if self.path not in ("/", "/report") or host not in ("127.0.0.1", "localhost"):
                self.send_error(404)
                return
            if self.path == "/":
                content = Path(__file__).with_name("live.html").read_text("utf-8")
            else:
                try:
                    with drawing:
                        content = page(read_all([folder := run()]))
                    if pending := read_pending(folder):
                        note = f"<p>Now: {pending.describe(time.time())}.</p>"
                        content = content.replace("<body>", f"<body>{note}", 1)
                except RunError as error:  # no run has begun yet
                    content = f"Waiting: {escape(str(error))}"
            self.send_response(200)
            self.send_header("Content-Type", "text/html; charset=utf-8")
            self.end_headers()
            self.wfile.write(content.encode())

        def log_message(self, format: str, *args: object) -> None:
            """Log no requests."""

    try:
        return ThreadingHTTPServer(("127.0.0.1", port), Handler)
    except OSError:
        return ThreadingHTTPServer(("127.0.0.1", 0), Handler)


def watch_in_browser(run: Callable[[], Path]) -> None:
    """Serve the report of a run until Ctrl-C; see :func:`serve_report`."""
    with serve_report(run) as server:
        address = f"http://127.0.0.1:{server.server_port}"
        print(f"Open {address} in a browser. Ctrl-C ends the page, not the run.", flush=True)
        with suppress(KeyboardInterrupt):
            server.serve_forever()
