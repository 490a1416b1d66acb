"""An overview as Prometheus' metrics. ``job`` is a label of Prometheus itself, so ours is ``training``."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from frogzmq.cli.view import Row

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
        machines, gpus, links, jobs, ranks = [], [], [], [], []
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
