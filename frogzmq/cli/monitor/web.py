"""``frogzmq peek --web``: the page, its stream of overviews, and ``/metrics``. All of it only reads."""

from __future__ import annotations

import json
import math
import socket
import threading
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from importlib.resources import files
from pathlib import Path
from socketserver import ThreadingTCPServer
from typing import Any
from urllib.parse import urlsplit

from prometheus_client import CONTENT_TYPE_PLAIN_0_0_4, generate_latest

from frogzmq.cli.monitor.fabric import FabricState, Row
from frogzmq.cli.monitor.feed import WHOLE_S, FabricFeed
from frogzmq.cli.monitor.metrics import FabricMetrics
from frogzmq.cli.query import PeerQuery
from frogzmq.errors import ConfigError, PeerUnreachable

PORT = 29660
LOCAL = ("localhost", "127.0.0.1", "::1")
EVERY_S = 1.0  # machines report no more often
LINGER_S = 30.0  # so long after the last look, peers are left alone again
CALLERS, CALLER_S = 32, 10.0  # connections at a time; how long one may take to ask, or to read
PAGE = {
    "/": ("index.html", "text/html"),
    "/page.css": ("page.css", "text/css"),
    "/page.js": ("page.js", "text/javascript"),
}
HEADERS = {
    "Content-Security-Policy": "default-src 'self'; img-src data:; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-store",
}


class LatestOverview:
    """Made by one thread, for all who ask."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._overview: Row | None = None
        self._wanted_until = -math.inf

    def after(self, last: Row | None) -> Row:
        with self._changed:
            self._wanted_until = time.monotonic() + LINGER_S
            self._changed.notify_all()
            self._changed.wait_for(lambda: self._overview and self._overview is not last, 2 * WHOLE_S)
            return self._overview or FabricState().overview()

    def follow(self, directory: Path) -> None:
        while True:
            with self._changed:
                self._overview = None
                self._changed.wait_for(lambda: time.monotonic() < self._wanted_until)
            with closing(FabricFeed(directory)) as feed:
                feed.read_whole()
                while time.monotonic() < self._wanted_until:
                    with self._changed:
                        self._overview = feed.state.overview()
                        self._changed.notify_all()
                    feed.read(EVERY_S)


class PageServer(ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True
    request_queue_size = CALLERS

    def __init__(self, bind: str, port: int, hosts: Sequence[str]) -> None:
        self.address_family = socket.AF_INET6 if ":" in bind else socket.AF_INET
        self.hosts = {*LOCAL, socket.gethostname().lower(), *hosts}
        self.latest, self._places = LatestOverview(), threading.Semaphore(CALLERS)
        super().__init__((bind, port), PageRequest)

    def verify_request(self, request: Any, client_address: Any) -> bool:
        return self._places.acquire(blocking=False)

    def finish_request(self, request: Any, client_address: Any) -> None:
        try:
            with suppress(OSError):  # the page was closed
                super().finish_request(request, client_address)
        finally:
            self._places.release()


class PageRequest(BaseHTTPRequestHandler):
    server: PageServer
    timeout = CALLER_S

    def do_GET(self) -> None:
        path = self.path.partition("?")[0]
        # Another site's script can have its own name lead here, but cannot choose this header.
        if _host_of(self.headers.get("Host", "")) not in self.server.hosts:
            text = b"this name is not allowed; allow it with: frogzmq peek --web --host NAME\n"
            self._answer("text/plain", text, HTTPStatus.FORBIDDEN)
        elif path in PAGE:
            name, kind = PAGE[path]
            self._answer(f"{kind}; charset=utf-8", (files(__package__) / "page" / name).read_bytes())
        elif path == "/metrics":
            self._answer(
                CONTENT_TYPE_PLAIN_0_0_4, generate_latest(FabricMetrics(self.server.latest.after(None)))
            )
        elif path == "/live":
            self._answer("text/event-stream", b"retry: 1000\n\n")
            overview = None
            while overview := self.server.latest.after(overview):
                self.wfile.write(f"data: {json.dumps(overview)}\n\n".encode())
        else:
            self._answer("text/plain", b"there are /, /live and /metrics\n", HTTPStatus.NOT_FOUND)

    def _answer(self, kind: str, body: bytes, status: HTTPStatus = HTTPStatus.OK) -> None:
        self.send_response(status)
        for name, value in (HEADERS | {"Content-Type": kind}).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        """Requests are no news."""


def _host_of(text: str) -> str:
    """Of ``name``, ``name:port`` or an IPv6 address; empty where it is none."""
    text = f"[{text}]" if text.count(":") > 1 and "[" not in text else text
    with suppress(ValueError):
        parts = urlsplit(f"//{text}")
        if parts.netloc == text and not set(text) & set("@* ,"):
            return (parts.hostname or "").rstrip(".")
    return ""


def serve(directory: Path, bind: str, port: int | None, hosts: Sequence[str]) -> None:
    """Until Ctrl-C. It outlives peers, which come and go with their jobs."""
    for host in hosts:
        if not _host_of(host):
            raise ConfigError(f"--host: {host!r} is not allowed; give a name or an address, as 192.168.1.7")
    names, port = list(map(_host_of, hosts)), PORT if port is None else port
    everywhere = "::" if any(":" in name for name in names) else "0.0.0.0"
    bind = bind.strip("[]") or (everywhere if set(names) - set(LOCAL) else "127.0.0.1")
    names = ["127.0.0.1" if bind in ("0.0.0.0", "::") else bind.lower(), *names]
    try:
        server = PageServer(bind, port, names)
    except OSError as error:
        raise ConfigError(
            f"cannot listen on {bind} port {port}: {error.strerror}; choose another with --port or --bind"
        ) from None
    for name in dict.fromkeys(names):
        address = f"http://{f'[{name}]' if ':' in name else name}:{server.server_address[1]}/"
        print(f"{address} (metrics: {address}metrics)", flush=True)
    if bind not in LOCAL:
        print(
            f"It listens on {bind}: whoever reaches that can read all of it, without a password.", flush=True
        )
    with server:
        try:
            PeerQuery(directory).close()
        except PeerUnreachable:
            print(f"No peer runs for {directory} yet; it is shown when one does.", flush=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        with suppress(KeyboardInterrupt):
            server.latest.follow(directory)
        server.shutdown()
