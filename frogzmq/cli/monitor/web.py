"""``frogzmq peek --web``: a read-only HTTP server for the dashboard and ``/metrics``."""

from __future__ import annotations

import gzip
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
from pathlib import Path, PurePath
from socketserver import ThreadingTCPServer
from typing import Any
from urllib.parse import quote, urlsplit

from prometheus_client import CONTENT_TYPE_PLAIN_0_0_4, generate_latest

from frogzmq.base.platform import tcp
from frogzmq.cli.monitor.fabric import REPORT_TIMEOUT_S, SHOWN_EVENTS, FabricState, Row
from frogzmq.cli.monitor.feed import FIRST_REPORTS_TIMEOUT_S, FabricFeed
from frogzmq.cli.monitor.page_state import PageState, Selection
from frogzmq.cli.monitor.prometheus import FabricMetrics
from frogzmq.cli.monitor.tokens import Tokens, has_token
from frogzmq.cli.runs.feed import LINGER_S, RunFeed
from frogzmq.errors import ConfigError
from frogzmq.fabric.config import state_dir
from frogzmq.fabric.daemon.monitoring.event_log import read_log
from frogzmq.fabric.runtime.directories import is_listening

DEFAULT_WEB_PORT = 29660
LOOPBACK_HOSTS = ("localhost", "127.0.0.1", "::1")
UPDATE_INTERVAL_S = 1.0  # machines report once a second
FIRST_PAGE_WAIT_S = 0.3  # for the machines' first reports
MAX_CONNECTIONS = 32  # concurrent HTTP connections
SOCKET_TIMEOUT_S = 10.0  # socket timeout for reading a request or writing a response
CONTENT_TYPES = {".html": "text/html", ".css": "text/css", ".js": "text/javascript"}
STATIC_FILES = {f"/{file.name}": file for file in (files(__package__) / "page").iterdir()}
HEADERS = {
    "Content-Security-Policy": "default-src 'self'; img-src data:; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-store",
}


class LatestOverview:
    """The most recent cluster overview. One thread produces it in ``follow``, for all request threads.

    Its key ``peer`` is ``live``, ``connecting``, ``silent``, or ``none`` if no peer is running.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._changed = threading.Condition()
        self._overview: Row | None = None
        self._is_complete = False
        self._wanted_until = -math.inf
        self._curves_wanted_until = -math.inf

    def get(self, *, for_page: bool) -> Row:
        """Return the overview, and keep ``follow`` updating for another ``LINGER_S``.

        A page gets the curves too, and does not wait until the rates have been measured.
        """
        with self._changed:
            self._wanted_until = time.monotonic() + LINGER_S
            if for_page:
                self._curves_wanted_until = self._wanted_until
            self._changed.notify_all()
            self._changed.wait_for(
                lambda: self._overview and (for_page or self._is_complete), 2 * FIRST_REPORTS_TIMEOUT_S
            )
            return self._overview or FabricState().overview() | {"curves": {}, "peer": "silent"}

    def follow(self) -> None:
        """Update the overview forever. Subscribe to the local peer only while there are recent requests."""
        while True:
            with self._changed:
                self._overview = None
                self._changed.wait_for(lambda: time.monotonic() < self._wanted_until)
            with closing(FabricFeed(self._directory)) as feed:
                self._update_while_wanted(feed)

    def _update_while_wanted(self, feed: FabricFeed) -> None:
        started_at = last_seen = time.monotonic()
        feed.follow_curves(started_at < self._curves_wanted_until)
        feed.read_first_reports(FIRST_PAGE_WAIT_S)
        while (now := time.monotonic()) < self._wanted_until:
            overview = feed.state.overview() | {"curves": feed.state.curves(), "peer": "live"}
            if not is_listening(self._directory):
                overview["peer"], last_seen = "none", now
            elif any(machine["here"] and machine["answers"] for machine in overview["machines"]):
                last_seen = now - REPORT_TIMEOUT_S  # It stops answering that long after its last report.
            else:
                overview["peer"] = "connecting" if now < last_seen + REPORT_TIMEOUT_S else "silent"
            is_late = now >= started_at + FIRST_REPORTS_TIMEOUT_S
            with self._changed:
                self._overview = overview
                self._is_complete = feed.state.is_complete or is_late or overview["peer"] == "none"
                self._changed.notify_all()
            feed.follow_curves(now < self._curves_wanted_until)
            feed.read(UPDATE_INTERVAL_S)


class PageServer(ThreadingTCPServer):
    """An HTTP server with a connection limit. ``hosts`` are additional names allowed in the Host header."""

    allow_reuse_address = tcp.REUSE_ADDRESS_IS_SAFE
    daemon_threads = True
    request_queue_size = MAX_CONNECTIONS

    def __init__(self, bind: str, port: int, hosts: Sequence[str], directory: Path, tokens: Tokens) -> None:
        self.address_family = socket.AF_INET6 if ":" in bind else socket.AF_INET
        self.hosts = {*LOOPBACK_HOSTS, socket.gethostname().lower(), *hosts}
        self.tokens = tokens
        self.latest = LatestOverview(directory)
        self._directory = directory
        self.runs = RunFeed(directory)
        self._connection_slots = threading.Semaphore(MAX_CONNECTIONS)
        super().__init__((bind, port), PageRequest)

    def page_state(self, query: str) -> Row:
        self.runs.keep_current()
        overview = self.latest.get(for_page=True)
        if overview["peer"] == "none":
            events = []
            with suppress(OSError):
                events = [entry.model_dump() for entry in read_log(state_dir(self._directory), SHOWN_EVENTS)]
            overview = FabricState().overview() | {"curves": {}, "peer": "none", "events": events}
        return PageState(self.runs, overview, Selection.parse(query)).describe()

    def verify_request(self, request: Any, client_address: Any) -> bool:
        return self._connection_slots.acquire(blocking=False)

    def finish_request(self, request: Any, client_address: Any) -> None:
        try:
            with suppress(OSError):  # the client disconnected
                super().finish_request(request, client_address)
        finally:
            self._connection_slots.release()


class PageRequest(BaseHTTPRequestHandler):
    """Serves the page's static files, which hold no data, and with a token ``/state`` and ``/metrics``."""

    server: PageServer
    timeout = SOCKET_TIMEOUT_S

    def do_GET(self) -> None:
        path, _, query = self.path.partition("?")
        # Prevents DNS rebinding: another site can point its name at this server, but a browser then sends
        # that site's name in the Host header.
        if _host_of(self.headers.get("Host", "")) not in self.server.hosts:
            text = b"This host name is not allowed. To allow it, run: frogzmq peek --web --host NAME\n"
            self._respond("text/plain", text, HTTPStatus.FORBIDDEN)
        elif file := STATIC_FILES.get("/index.html" if path == "/" else path):
            self._respond(f"{CONTENT_TYPES[PurePath(file.name).suffix]}; charset=utf-8", file.read_bytes())
        elif path == "/metrics":
            if self._is_authorized(self.server.tokens.metrics, "`frogzmq peek --metrics-token` prints it."):
                metrics = FabricMetrics(self.server.latest.get(for_page=False))
                self._respond(CONTENT_TYPE_PLAIN_0_0_4, generate_latest(metrics))
        elif path == "/state":
            if self._is_authorized(self.server.tokens.page, "`frogzmq peek --web` prints it as it starts."):
                self._respond("application/json", json.dumps(self.server.page_state(query)).encode())
        else:
            self._respond("text/plain", b"Not found. Use / or /metrics.\n", HTTPStatus.NOT_FOUND)

    def _is_authorized(self, token: str | None, advice: str) -> bool:
        """Refuse the request unless it has the ``token``, if one is needed."""
        if token is None or has_token(self.headers.get("Authorization", ""), token):
            return True
        self._respond(
            "text/plain", f"This needs a bearer token. {advice}\n".encode(), HTTPStatus.UNAUTHORIZED
        )
        return False

    def _respond(self, content_type: str, body: bytes, status: HTTPStatus = HTTPStatus.OK) -> None:
        headers = HEADERS | {"Content-Type": content_type}
        if status is HTTPStatus.UNAUTHORIZED:
            headers["WWW-Authenticate"] = "Bearer"
        if "gzip" in self.headers.get("Accept-Encoding", ""):  # curves shrink to a third, for slow tunnels
            body, headers["Content-Encoding"] = gzip.compress(body, 1), "gzip"
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        """Disable request logging."""


def _host_of(text: str) -> str:
    """Return the host in ``name``, ``name:port`` or an IPv6 address, or an empty string if it is invalid."""
    text = f"[{text}]" if text.count(":") > 1 and "[" not in text else text
    with suppress(ValueError):
        parts = urlsplit(f"//{text}")
        if parts.netloc == text and not set(text) & set("@* ,"):
            return (parts.hostname or "").rstrip(".")
    return ""


def serve(directory: Path, bind: str, port: int | None, hosts: Sequence[str], tokens: Tokens) -> None:
    """Serve until Ctrl-C. The server keeps running while peers start and exit with their jobs."""
    for host in hosts:
        if not _host_of(host):
            raise ConfigError(
                f"Invalid --host value {host!r}. Use a host name or an address, such as 192.168.1.7."
            )
    names = list(map(_host_of, hosts))
    port = DEFAULT_WEB_PORT if port is None else port
    wildcard = "::" if any(":" in name for name in names) else "0.0.0.0"
    bind = bind.strip("[]") or (wildcard if set(names) - set(LOOPBACK_HOSTS) else "127.0.0.1")
    names = ["127.0.0.1" if bind in ("0.0.0.0", "::") else bind.lower(), *names]
    try:
        server = PageServer(bind, port, names, directory, tokens)
    except OSError as error:
        raise ConfigError(
            f"Cannot listen on {bind} port {port}: {error.strerror}. Choose another port with --port or "
            "another address with --bind."
        ) from None
    for name in dict.fromkeys(names):
        address = f"http://{f'[{name}]' if ':' in name else name}:{server.server_address[1]}/"
        print(f"{address}?token={quote(tokens.page, safe='')}", flush=True)
    if tokens.metrics is None:
        print(f"Anyone who can reach {address}metrics can read it.", flush=True)
    else:
        print(
            f"Prometheus can read {address}metrics with the token from `frogzmq peek --metrics-token`.",
            flush=True,
        )
    if bind not in LOOPBACK_HOSTS:
        print(f"Listening on {bind} without TLS. On an untrusted network, use an SSH tunnel.", flush=True)
    with server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        with suppress(KeyboardInterrupt):
            server.runs.runs(FabricState().overview())  # reads a long history before the page is opened
            server.latest.follow()
        server.shutdown()
