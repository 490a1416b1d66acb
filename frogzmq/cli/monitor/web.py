"""``frogzmq peek --web``: the page, its stream of overviews, and ``/metrics``. All of it only reads."""

from __future__ import annotations

import json
import math
import socket
import threading
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from importlib.resources import files
from pathlib import Path
from socketserver import ThreadingTCPServer
from typing import Any
from urllib.parse import urlsplit

from prometheus_client import CONTENT_TYPE_PLAIN_0_0_4, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from frogzmq.cli.monitor.fabric import FabricState, Row
from frogzmq.cli.monitor.feed import WHOLE_S, FabricFeed
from frogzmq.cli.query import PeerQuery
from frogzmq.errors import ConfigError, PeerUnreachable

PORT = 29660
LOCAL = ("localhost", "127.0.0.1", "::1")
EVERY_S = 1.0  # machines report no more often
LINGER_S = 30.0  # so long after the last look, peers are left alone again
# connections at a time; how long one may take to ask, or to read
CALLERS = 32
CALLER_S = 10.0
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
        self.latest = LatestOverview()
        self._places = threading.Semaphore(CALLERS)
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
    names = list(map(_host_of, hosts))
    port = PORT if port is None else port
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


# ----------------------------------------------------------------------------------------------------
# An overview as Prometheus' metrics. ``job`` is a label of Prometheus itself, so ours is ``training``.

Table = dict[str, tuple[str, str]]  # name without `frogzmq_` -> key in a row, help

MACHINES: Table = {
    "machine_up": ("answers", "Whether the machine's peer answers."),
    "machine_cpu_ratio": ("cpu", "Busy part of all cores."),
    "machine_memory_used_bytes": ("memory_bytes", "Memory that is not available."),
    "machine_memory_size_bytes": ("memory_total_bytes", "All memory."),
    "machine_uplink_bytes_per_second": ("uplink_bytes", "What the uplink takes, where that is known."),
    "sent_bytes_total": ("sent_bytes", "Sent by the peer, headers included."),
    "received_bytes_total": ("received_bytes", "Received by the peer, headers included."),
    "operations_total": ("ops_done", "Collective operations that are done."),
    "operations_failed_total": ("ops_failed", "Times that a rank was told that its group cannot go on."),
    "repairs_total": ("repairs_asked", "Times that missing chunks were asked for."),
    "rejected_chunks_total": ("rejected_chunks", "Chunks that did not match their digest."),
    "internal_errors_total": ("internal_errors", "Bugs that the peer has met and outlived."),
}
GPUS: Table = {
    "gpu_busy_ratio": ("busy", "Busy part of the GPU's time."),
    "gpu_memory_used_bytes": ("memory_bytes", "The GPU's memory in use."),
}
LINKS: Table = {"link_round_trip_seconds": ("rtt_s", "Smoothed round trip to another machine.")}
JOBS: Table = {
    "training_steps_total": ("steps", "Steps made."),
    "training_steps_per_second": ("steps_per_s", "Of the last steps."),
    "training_elapsed_seconds": ("elapsed_s", "Since the first operation."),
    "training_remaining_seconds": ("left_s", "Of a Team, at its present pace."),
    "training_blocked_seconds": ("blocked_s", "For how long an operation has lacked a rank."),
}
PROCESSES: Table = {
    "rank_waiting_ratio": ("waiting_share", "Part of its time that the rank waits for others."),
    "rank_waited_for_seconds_total": ("waited_for_s", "How much later than the others the rank came."),
}


class FabricMetrics(Collector):
    def __init__(self, overview: Row) -> None:
        self._overview = overview

    def collect(self) -> Iterator[Metric]:
        machines = []
        gpus = []
        links = []
        jobs = []
        ranks = []
        for row in self._overview["machines"]:
            who = {"machine": row["name"], "peer": row["peer"]}
            machines.append(
                row.get("counters", {}) | row | who | {"uplink_bytes": row.get("uplink", 0) / 8 or None}
            )
            gpus += [gpu | who | {"gpu": number} for number, gpu in enumerate(row.get("gpus", ()))]
            links += [link | who | {"to": link["name"], "to_peer": link["peer"]} for link in row["links"]]
        for job in self._overview["jobs"]:
            own = [
                row["for_s"]
                for row in self._overview["waiting"]
                if row["job"] == job["name"] and row["absent"]
            ]
            name = {"training": job["name"]}
            jobs.append(job | name | {"blocked_s": max(own, default=0), "left_s": job["left_s"] or None})
            ranks += [row | name for row in job["processes"] if row["rank"] is not None]
        yield from _families(MACHINES, machines, "machine", "peer")
        yield from _families(GPUS, gpus, "machine", "peer", "gpu")
        yield from _families(LINKS, links, "machine", "peer", "to", "to_peer")
        yield from _families(JOBS, jobs, "training")
        yield from _families(PROCESSES, ranks, "training", "machine", "rank")


def _families(table: Table, rows: Iterable[Row], *labels: str) -> Iterator[Metric]:
    series = {tuple(str(row[label]) for label in labels): row for row in rows}
    for name, (key, text) in table.items():
        kind = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
        family = kind(f"frogzmq_{name}", text, labels=labels)
        for values, row in series.items():
            if row.get(key) is not None:
                family.add_metric(values, float(row[key]))
        yield family
