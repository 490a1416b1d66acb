"""The metrics for Prometheus. It reserves the label ``job``, so a job's name is in the label ``training``."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from frogzmq.cli.monitor.fabric import Row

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
