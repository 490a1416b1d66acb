"""``frogzmq peek --web``: a read-only HTTP server for the dashboard, its live updates and ``/metrics``."""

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
from urllib.parse import parse_qsl, urlsplit

from prometheus_client import CONTENT_TYPE_PLAIN_0_0_4, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from frogzmq.base.platform import tcp
from frogzmq.cli.monitor.fabric import FabricState, Row
from frogzmq.cli.monitor.feed import FIRST_REPORTS_TIMEOUT_S, FabricFeed
from frogzmq.cli.monitor.relevance import for_page
from frogzmq.cli.monitor.sweeps import SweepFeed
from frogzmq.cli.monitor.worker_jobs import WorkerJobs
from frogzmq.errors import ConfigError, PeerUnreachable
from frogzmq.fabric.client.peer_query import PeerQuery

DEFAULT_WEB_PORT = 29660
LOOPBACK_HOSTS = ("localhost", "127.0.0.1", "::1")
UPDATE_INTERVAL_S = 1.0  # machines report once a second
LINGER_S = 30.0  # polling of the peers stops this long after the last request
MAX_CONNECTIONS = 32  # concurrent HTTP connections
SOCKET_TIMEOUT_S = 10.0  # socket timeout for reading a request or writing a response
STATIC_FILES = {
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
    """The most recent cluster overview. One thread produces it in ``follow``, for all request threads."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._overview: Row | None = None
        self._wanted_until = -math.inf
        self._curves_wanted_until = -math.inf

    def wait_for_next(self, last: Row | None, *, curves: bool = False) -> Row:
        """Wait for an overview other than ``last``, and keep ``follow`` updating for another ``LINGER_S``.

        On timeout, return the current overview, or an empty one if there is none. With ``curves``, the key
        ``curves`` of the following overviews has the history of the training metrics.
        """
        with self._changed:
            self._wanted_until = time.monotonic() + LINGER_S
            if curves:
                self._curves_wanted_until = self._wanted_until
            self._changed.notify_all()
            self._changed.wait_for(
                lambda: self._overview and self._overview is not last, 2 * FIRST_REPORTS_TIMEOUT_S
            )
            return self._overview or FabricState().overview()

    def follow(self, directory: Path) -> None:
        """Update the overview forever. Subscribe to the local peer only while there are recent requests."""
        worker_jobs = WorkerJobs(directory)
        while True:
            with self._changed:
                self._overview = None
                self._changed.wait_for(lambda: time.monotonic() < self._wanted_until)
            with closing(FabricFeed(directory)) as feed:
                feed.follow_curves(time.monotonic() < self._curves_wanted_until)
                feed.read_until_complete()
                while time.monotonic() < self._wanted_until:
                    overview = feed.state.overview() | {"curves": feed.state.curves()}
                    if time.monotonic() < self._curves_wanted_until:  # by a page, and not only by Prometheus
                        overview = worker_jobs.add_to(overview)
                    with self._changed:
                        self._overview = overview
                        self._changed.notify_all()
                    feed.follow_curves(time.monotonic() < self._curves_wanted_until)
                    feed.read(UPDATE_INTERVAL_S)


class PageServer(ThreadingTCPServer):
    """An HTTP server with a connection limit. ``hosts`` are additional names allowed in the Host header."""

    allow_reuse_address = tcp.REUSE_ADDRESS_IS_SAFE
    daemon_threads = True
    request_queue_size = MAX_CONNECTIONS

    def __init__(self, bind: str, port: int, hosts: Sequence[str], sweeps: SweepFeed) -> None:
        self.address_family = socket.AF_INET6 if ":" in bind else socket.AF_INET
        self.hosts = {*LOOPBACK_HOSTS, socket.gethostname().lower(), *hosts}
        self.latest = LatestOverview()
        self.sweeps = sweeps
        self._connection_slots = threading.Semaphore(MAX_CONNECTIONS)
        super().__init__((bind, port), PageRequest)

    def verify_request(self, request: Any, client_address: Any) -> bool:
        return self._connection_slots.acquire(blocking=False)

    def finish_request(self, request: Any, client_address: Any) -> None:
        try:
            with suppress(OSError):  # the client disconnected
                super().finish_request(request, client_address)
        finally:
            self._connection_slots.release()


class PageRequest(BaseHTTPRequestHandler):
    """Serves the page's static files, ``/metrics``, ``/sweeps`` and ``/live`` (server-sent overviews)."""

    server: PageServer
    timeout = SOCKET_TIMEOUT_S

    def do_GET(self) -> None:
        path, _, query = self.path.partition("?")
        # Prevents DNS rebinding: another site can point its name at this server, but a browser then sends
        # that site's name in the Host header.
        if _host_of(self.headers.get("Host", "")) not in self.server.hosts:
            text = b"This host name is not allowed. To allow it, run: frogzmq peek --web --host NAME\n"
            self._respond("text/plain", text, HTTPStatus.FORBIDDEN)
        elif path in STATIC_FILES:
            name, content_type = STATIC_FILES[path]
            self._respond(f"{content_type}; charset=utf-8", (files(__package__) / "page" / name).read_bytes())
        elif path == "/metrics":
            metrics = FabricMetrics(self.server.latest.wait_for_next(None))
            self._respond(CONTENT_TYPE_PLAIN_0_0_4, generate_latest(metrics))
        elif path == "/sweeps":
            sweeps = self.server.sweeps.describe(dict(parse_qsl(query)).get("name", ""))
            self._respond("application/json", json.dumps(sweeps).encode())
        elif path == "/live":
            self._respond("text/event-stream", b"retry: 1000\n\n")
            overview = None
            while overview := self.server.latest.wait_for_next(overview, curves=True):
                self.wfile.write(f"data: {json.dumps(for_page(overview))}\n\n".encode())
        else:
            text = b"Not found. Use /, /live, /sweeps or /metrics.\n"
            self._respond("text/plain", text, HTTPStatus.NOT_FOUND)

    def _respond(self, content_type: str, body: bytes, status: HTTPStatus = HTTPStatus.OK) -> None:
        self.send_response(status)
        for name, value in (HEADERS | {"Content-Type": content_type}).items():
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


def serve(directory: Path, bind: str, port: int | None, hosts: Sequence[str]) -> None:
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
        server = PageServer(bind, port, names, SweepFeed(directory))
    except OSError as error:
        raise ConfigError(
            f"Cannot listen on {bind} port {port}: {error.strerror}. Choose another port with --port or "
            "another address with --bind."
        ) from None
    for name in dict.fromkeys(names):
        address = f"http://{f'[{name}]' if ':' in name else name}:{server.server_address[1]}/"
        print(f"{address} (metrics: {address}metrics)", flush=True)
    if bind not in LOOPBACK_HOSTS:
        print(
            f"Listening on {bind}. Anyone who can reach this address can read the dashboard without a "
            "password.",
            flush=True,
        )
    with server:
        try:
            PeerQuery(directory).close()
        except PeerUnreachable:
            print(
                f"No peer is running in {directory} yet. The dashboard will update when one starts.",
                flush=True,
            )
        threading.Thread(target=server.serve_forever, daemon=True).start()
        threading.Thread(target=server.sweeps.follow, daemon=True).start()
        with suppress(KeyboardInterrupt):
            server.latest.follow(directory)
        server.shutdown()


# ----------------------------------------------------------------------------------------------------
# Prometheus metrics. Prometheus reserves the label ``job``, so the job name is in the label ``training``.

# metric name without `frogzmq_` -> (key in an overview row, help text)
MetricTable = dict[str, tuple[str, str]]

MACHINE_METRICS: MetricTable = {
    "machine_up": ("answers", "1 if the machine's peer is responding, else 0."),
    "machine_cpu_ratio": ("cpu", "CPU utilization across all cores, from 0 to 1."),
    "machine_memory_used_bytes": ("memory_bytes", "Memory in use (total minus available)."),
    "machine_memory_size_bytes": ("memory_total_bytes", "Total memory."),
    "machine_uplink_bytes_per_second": ("uplink_bytes", "Measured or configured upload bandwidth, if known."),
    "sent_bytes_total": ("sent_bytes", "Bytes sent by the peer, including headers."),
    "received_bytes_total": ("received_bytes", "Bytes received by the peer, including headers."),
    "reused_bytes_total": ("bytes_reused", "Bytes that did not travel, because this machine had them."),
    "operations_total": ("ops_done", "Completed collective operations."),
    "operations_failed_total": ("ops_failed", "Process group failures reported to local ranks."),
    "repairs_total": ("repairs_asked", "Requests to resend missing chunks."),
    "rejected_chunks_total": ("rejected_chunks", "Chunks that did not match their digest."),
    "internal_errors_total": ("internal_errors", "Internal errors (bugs) that the peer recovered from."),
}
GPU_METRICS: MetricTable = {
    "gpu_busy_ratio": ("busy", "GPU utilization, from 0 to 1."),
    "gpu_memory_used_bytes": ("memory_bytes", "GPU memory in use."),
}
LINK_METRICS: MetricTable = {
    "link_round_trip_seconds": ("rtt_s", "Smoothed round-trip time to another machine.")
}
JOB_METRICS: MetricTable = {
    "training_steps_total": ("steps", "Completed training steps."),
    "training_steps_per_second": ("steps_per_s", "Training speed over the most recent steps."),
    "training_elapsed_seconds": ("elapsed_s", "Time since the job's first operation."),
    "training_remaining_seconds": ("left_s", "Estimated time remaining at the current speed (Team only)."),
    "training_blocked_seconds": ("blocked_s", "How long an operation has been blocked by a missing rank."),
    "training_planned_steps": ("total_steps", "Steps in the whole run, if known (Team only)."),
    "training_epoch": ("epoch", "The current epoch, counted from 0 (Team only)."),
    "training_loss": ("loss", "The latest loss on the global batch (Team only)."),
    "training_members": ("members", "Processes in the team, including joining ones (Team only)."),
    "training_speedup_ratio": ("speedup", "Upper estimate of a team's speedup over its fastest member."),
    "training_checkpoint_failing": ("checkpoint_failing", "1 if a member cannot write checkpoints, else 0."),
}
LOGGED_METRICS: MetricTable = {
    "training_metric": ("value", "The latest value that the team logged under this name.")
}
RANK_METRICS: MetricTable = {
    "rank_waiting_ratio": ("waiting_share", "Fraction of its time that the rank waits for other ranks."),
    "rank_waited_for_seconds_total": ("waited_for_s", "Total time that other ranks waited for this rank."),
}


class FabricMetrics(Collector):
    """Exposes one overview as Prometheus metrics."""

    def __init__(self, overview: Row) -> None:
        self._overview = overview

    def collect(self) -> Iterator[Metric]:
        machines = []
        gpus = []
        links = []
        jobs = []
        logged = []
        ranks = []
        for row in self._overview["machines"]:
            labels = {"machine": row["name"], "peer": row["peer"]}
            uplink = {"uplink_bytes": row.get("uplink", 0) / 8 or None}
            machines.append(row.get("counters", {}) | row | labels | uplink)
            gpus += [gpu | labels | {"gpu": number} for number, gpu in enumerate(row.get("gpus", ()))]
            links += [link | labels | {"to": link["name"], "to_peer": link["peer"]} for link in row["links"]]
        for job in self._overview["jobs"]:
            waits = [row for row in self._overview["waiting"] if row["job"] == job["name"] and row["absent"]]
            name = {"training": job["name"]}
            derived = {key: job[key] or None for key in ("left_s", "total_steps", "members")}
            derived["blocked_s"] = max((row["for_s"] for row in waits), default=0)
            derived["checkpoint_failing"] = bool(job["checkpoint_errors"])
            jobs.append(job | name | derived)
            logged += [name | {"name": key, "value": value} for key, value in job["metrics"].items()]
            ranks += [row | name for row in job["processes"] if row["rank"] is not None]
        yield from _families(MACHINE_METRICS, machines, "machine", "peer")
        yield from _families(GPU_METRICS, gpus, "machine", "peer", "gpu")
        yield from _families(LINK_METRICS, links, "machine", "peer", "to", "to_peer")
        yield from _families(JOB_METRICS, jobs, "training")
        yield from _families(LOGGED_METRICS, logged, "training", "name")
        yield from _families(RANK_METRICS, ranks, "training", "machine", "rank")


def _families(table: MetricTable, rows: Iterable[Row], *labels: str) -> Iterator[Metric]:
    """Yield one metric family per entry of ``table``, with a sample for each row that has a value."""
    series = {tuple(str(row[label]) for label in labels): row for row in rows}
    for name, (key, help_text) in table.items():
        family_type = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
        family = family_type(f"frogzmq_{name}", help_text, labels=labels)
        for values, row in series.items():
            if row.get(key) is not None:
                family.add_metric(values, float(row[key]))
        yield family
