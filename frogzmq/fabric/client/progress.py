"""Tracks this process's training progress, for the peer's monitoring and for ``frogzmq.stats()``."""

from __future__ import annotations

import atexit
import math
import os
import time
import warnings
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

from frogzmq.base.platform import forks
from frogzmq.errors import FrogError
from frogzmq.fabric.client.handles import PendingReply
from frogzmq.fabric.client.session import PeerSession
from frogzmq.fabric.config import LAUNCH_VARIABLE, WORKER_JOB_VARIABLE, environment
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.monitoring import MetricUpdate, Peek, ProgressReport
from frogzmq.fabric.wire.metrics import LOSS, MAX_METRICS, Curve, TeamSummary, encode_value
from frogzmq.fabric.wire.reports import printable

if TYPE_CHECKING:
    from frogzmq.fabric.client.job_metrics import MetricsFile
    from frogzmq.fabric.wire.launch import JobMetrics

# minimum time between two progress reports to the peer, and between two requests for a snapshot of its status
REPORT_INTERVAL_S = 1.0
UNSENT_POINTS = 32  # that one report adds to a metric's curve, unless it sends the whole curve
RATE_WINDOW_SAMPLES = 6  # rates are averaged over this many progress reports
SNAPSHOT_WAIT_S = 0.02  # a snapshot that takes longer is picked up by a later call
MAX_TOTAL_STEPS = (1 << 63) - 1  # the most that a report can hold; a longer run counts as endless
COUNTER_NAMES = ("ops_done", "ops_failed", "repairs_asked")
PEER_STAT_NAMES = (
    *COUNTER_NAMES,
    "machines",
    "sent_bytes",
    "received_bytes",
    "sent_bytes_per_s",
    "received_bytes_per_s",
    "rtt_max_s",
)


@dataclass(slots=True)
class _Metric:
    """The latest value of a metric, and the part of its history that the peer has not received yet."""

    step: int = 0
    value: float = 0.0
    unsent: Curve = field(default_factory=lambda: Curve(UNSENT_POINTS))
    sent_at: float = -math.inf  # when a report last carried a new value

    def take_update(self, name: str, now: float) -> MetricUpdate:
        """Return this metric's entry in a report, and mark its history as sent."""
        points = self.unsent.points
        if points:
            self.unsent = Curve(UNSENT_POINTS)
            self.sent_at = now
        name = printable(name)[: limits.METRIC_NAME_CHARS]
        return MetricUpdate(name=name, step=self.step, value=encode_value(self.value), points=points)


class TrainingProgress:
    """Tracks this process's training steps, metrics and waiting time, and caches statistics from the peer.

    One thread records the steps. Any thread may call the other methods.

    Attributes:
        client: The connection used to query the peer. None until the process has joined a group.
        waited_s: Total time that training has spent waiting for other ranks.
    """

    def __init__(self) -> None:
        self.client: PeerSession | None = None
        self.waited_s = 0.0
        self._lock = forks.lock()  # guards the metrics, and keeps the reports in order
        self._report_client: PeerSession | None = None  # the connection of the latest step
        self._has_curves: PeerSession | None = None  # the connection that has got the whole curves
        self._peer_stats = dict.fromkeys(PEER_STAT_NAMES, 0.0)
        self._pending_request: tuple[PeerSession, PendingReply] | None = None
        self._next_request_at = 0.0
        self._is_member = False  # of a team, now or earlier
        self._logged_steps: dict[str, int] = {}  # the latest step of each name that ``frogzmq.log`` got
        self._reset(None)

    @cached_property
    def _file(self) -> MetricsFile | None:
        """Where the progress is stored, if a launcher or a team keeps a record. Use it under the lock."""
        directory = environment().get(WORKER_JOB_VARIABLE)
        if not directory and LAUNCH_VARIABLE in environment():
            from frogzmq.fabric.client.launches import LaunchInfo

            directory = (LaunchInfo.inherited() or LaunchInfo()).record
        return self._open_file(Path(directory)) if directory else None

    def _open_file(self, directory: Path) -> MetricsFile:
        from frogzmq.fabric.client.job_metrics import MetricsFile

        atexit.unregister(self._save)
        atexit.register(self._save)
        return MetricsFile(directory)

    def _save(self) -> None:
        with self._lock:
            if self._file:
                self._file.save()

    def store_in(self, directory: Path) -> None:
        """Store the progress in a record of this process's own."""
        with self._lock:
            self._file = self._open_file(directory)

    def _reset(self, job: str | None) -> None:
        self._job = job
        self._run_id = os.urandom(8).hex()
        self._serial = 0
        self._is_counting = False  # if not, the next step restarts the step count and the clock
        self._steps = 0
        self._fraction_done = 0.0
        self._epoch: int | None = None
        self._total_steps = 0
        self._started_at = 0.0
        # One sample per second: (time, steps, fraction done, waited_s).
        self._samples: deque[tuple[float, int, float, float]] = deque(maxlen=RATE_WINDOW_SAMPLES)
        self._metrics: dict[str, _Metric] = {}
        self._checkpoint_error = ""
        self._advice = ""
        self._team: TeamSummary | None = None
        self._team_started_at = math.inf  # if that was before this member's first step

    def start_run(self, job: str) -> None:
        """Start a training run. This discards the steps, metrics and checkpoint error of the previous one."""
        with self._lock:
            self._is_member = True
            self._reset(job)
            self._send(self._report_client)

    def record_join(self, client: PeerSession) -> None:
        """Record that ``client`` joined a group. Keep the current ``self.client`` if it is still usable."""
        if self.client is None or self.client.forked or self.client.connection.lost is not None:
            # With a new connection, the next step restarts the step count.
            self.client = client
            self._is_counting = False

    def record_step(
        self,
        client: PeerSession,
        job: str,
        steps: int | None = None,
        fraction_done: float = 0.0,
        *,
        epoch: int | None = None,
        total_steps: int = 0,
        advice: str = "",
    ) -> None:
        """Record a training step, and report the progress to the peer at most once a second.

        Args:
            client: The connection over which the report is sent.
            job: The name of the job. A new run starts when it changes.
            steps: The total number of steps so far, or None to add one.
            fraction_done: The completed fraction of the training run. If 0, it follows from ``total_steps``.
            epoch: The current epoch, counted from 0, or None if it is unknown.
            total_steps: The number of steps in the whole run, or 0 if it is unknown.
            advice: How to make the steps faster. Monitors show it until a step has none.
        """
        now = time.monotonic()
        if total_steps > MAX_TOTAL_STEPS:  # the script means "until it is stopped"
            total_steps = 0
            fraction_done = 0.0
        if job != self._job or not self._is_counting:
            with self._lock:
                self._select_job(job)
                self._is_counting = True
                self._steps = 0
                self._started_at = now
                self._samples.clear()
        self._report_client = client
        self._steps = self._steps + 1 if steps is None else steps
        self._fraction_done = fraction_done or (self._steps / total_steps if total_steps else 0.0)
        with self._lock:
            if self._file:
                self._file.record_step(self._steps)
        self._epoch = epoch
        self._total_steps = total_steps
        self._advice = advice
        if not self._samples or now >= self._samples[-1][0] + REPORT_INTERVAL_S:
            self._samples.append((now, self._steps, self._fraction_done, self.waited_s))
            self.flush()

    def record_metrics(self, step: int, values: Mapping[str, float]) -> None:
        """Record the values of some metrics at a step. The other metrics keep their latest values.

        Each metric is throttled on its own, so one that is rarely recorded is reported immediately.

        Args:
            step: The step that the values belong to.
            values: The values by name, already averaged over the members. They need not be finite.
        """
        with self._lock:
            if self._update_metrics(step, values):
                self._send(self._report_client)

    def _update_metrics(self, step: int, values: Mapping[str, float]) -> bool:
        """Store the values, and return whether a report is due. The caller holds the lock."""
        now = time.monotonic()
        is_due = False
        if self._file:
            self._file.record_metrics(step, values)
        for name, value in values.items():
            metric = self._metrics.get(name)
            if metric is None:
                if len(self._metrics) >= MAX_METRICS:
                    continue
                metric = self._metrics[name] = _Metric()
            metric.step = step
            metric.value = float(value)
            metric.unsent.add_value(step, metric.value)
            is_due |= now >= metric.sent_at + REPORT_INTERVAL_S
        return is_due

    def record_logged(self, step: int | None, values: Mapping[str, float]) -> None:
        """Record a call of ``frogzmq.log``. A peer gets the values with the next report of a step."""
        if self._is_member:
            values = {name: value for name, value in values.items() if name != LOSS}
        elif environment().get("RANK", "0") != "0":
            return
        with self._lock:
            if self._file and self._file.is_inherited:
                del self._file
            logged = self._logged_steps
            if step is None:
                step = self._default_step(values)
            for name in values:
                if name in logged or len(logged) < limits.TEAM_METRICS:
                    logged[name] = step
                else:
                    warnings.warn(f"frogzmq.log() keeps only the first {len(logged)} names.", stacklevel=3)
            self._update_metrics(step, {name: value for name, value in values.items() if name in logged})
            if self._file:
                if not self._is_counting:
                    self._file.record_step(max(logged.values(), default=step))
                self._file.save_latest()

    def _default_step(self, values: Mapping[str, float]) -> int:
        if self._is_counting:
            return self._steps
        step = max(self._logged_steps.values(), default=1)
        is_repeated = any(self._logged_steps.get(name) == step for name in values)
        return step + 1 if is_repeated else step

    def record_best(
        self, step: int, values: Mapping[str, float], metric: str, *, greater_is_better: bool
    ) -> None:
        """Report the evaluation of the model that is kept because it has the best value of ``metric``."""
        with self._lock:
            if self._file:
                self._file.record_best(step, values, metric, greater_is_better)
                self._file.save()

    @property
    def step(self) -> int:
        return self._steps

    def record_team(self, team: TeamSummary) -> None:
        """Record this member's team. The departures that are known in the same run are kept."""
        with self._lock:
            is_same_run = self._team is not None and self._team.run_id == team.run_id
            self._team = team.with_departures(self._team.departures if self._team and is_same_run else [])
            self._send(self._report_client)

    def history(self) -> JobMetrics | None:
        """Return the metrics of the whole run, if they are stored."""
        with self._lock:
            return self._file.snapshot() if self._file else None

    def record_history(self, earlier: JobMetrics) -> None:
        """Add a teammate's ``history``, which has the steps from before this member joined."""
        with self._lock:
            if self._file and self._team and earlier.team and earlier.team.run_id == self._team.run_id:
                self._file.prepend(earlier)
                self._team = self._team.with_departures(earlier.team.departures)
                self._team_started_at = time.monotonic() - earlier.team.elapsed_s
                self._has_curves = None
                self._send(self._report_client)

    def flush(self) -> None:
        """Report the current values to the peer now, over the connection of the latest step."""
        with self._lock:
            self._send(self._report_client)

    def report_checkpoint_error(self, client: PeerSession, job: str, text: str) -> None:
        """Report immediately why a checkpoint could not be written. An empty ``text`` clears the error."""
        with self._lock:
            self._select_job(job)
            self._checkpoint_error = printable(limits.clip(text))
            self._send(client)

    def _select_job(self, job: str) -> None:
        """Start a new run if the current one belongs to another job. The caller holds the lock."""
        if self._job not in (None, job):
            self._reset(job)
        self._job = job

    def _send(self, client: PeerSession | None) -> None:
        """Send a report if ``client`` is still connected. The caller holds the lock."""
        now = time.monotonic()
        rates = self._rates(now)
        if self._team:
            rates["elapsed_s"] = max(rates["elapsed_s"], now - self._team_started_at)
            self._team = self._team.model_copy(update={"elapsed_s": rates["elapsed_s"]})
        if self._file:
            if self._team:
                self._file.record_team(self._team)
            self._file.save()
        if client is None or client.departed or client.connection.lost is not None:
            return
        if client is self._report_client and client is not self._has_curves:
            self._has_curves = client
            self._resend_curves()
        self._serial += 1
        report = ProgressReport(
            steps=self._steps,
            run=self._run_id,
            serial=self._serial,
            epoch=-1 if self._epoch is None else self._epoch,
            total_steps=self._total_steps,
            metrics=[metric.take_update(name, now) for name, metric in self._metrics.items()],
            checkpoint_error=self._checkpoint_error,
            advice=printable(limits.clip(self._advice)),
            team=self._team,
            **rates,
        )
        client.say(report)

    def _resend_curves(self) -> None:
        """Put a team's whole curves into the next report, for a new peer or after ``record_history``."""
        if not (self._file and self._team):
            return
        stored = self._file.snapshot()
        for name, points in stored.curves.items():
            is_tracked = name in self._metrics or len(self._metrics) < MAX_METRICS
            if points and points[-1][0] <= self._steps and is_tracked:
                metric = self._metrics.setdefault(name, _Metric(points[-1][0], float(stored.latest[name])))
                metric.unsent = Curve(limits.CURVE_POINTS)
                for point in points:
                    metric.unsent.add_point(point)

    def _rates(self, now: float) -> dict[str, float]:
        if not self._samples:
            return dict.fromkeys(("elapsed_s", "steps_per_s", "left_s", "waiting_share"), 0.0)
        sampled_at, steps, fraction_done, waited_s = self._samples[0]
        window_s = max(now - sampled_at, 1e-6)
        fraction_gained = self._fraction_done - fraction_done
        left_s = 0.0
        if fraction_gained > 0:
            left_s = min(max(1 - self._fraction_done, 0) * window_s / fraction_gained, 1e9)
        return {
            "elapsed_s": now - self._started_at,
            "steps_per_s": max(self._steps - steps, 0) / window_s,
            "left_s": left_s,
            "waiting_share": min((self.waited_s - waited_s) / window_s, 1.0),
        }

    def collect_stats(self) -> dict[str, float]:
        """Return the values of ``stats()``, without the ``frogzmq/`` prefix."""
        now = time.monotonic()
        client = self.client
        if client is not None and not client.forked and not client.departed:
            with suppress(FrogError):  # the next operation will raise the same error
                self._poll_peer(client, now)
        with self._lock:
            metrics = {name: metric.value for name, metric in self._metrics.items()}
        return {
            "steps": self._steps,
            "epoch": self._epoch or 0,
            "total_steps": self._total_steps,
            "loss": metrics.pop(LOSS, 0.0),
            **{f"metrics/{name}": value for name, value in metrics.items()},
            **self._rates(now),
            "waited_s": self.waited_s,
            **self._peer_stats,
        }

    def _poll_peer(self, client: PeerSession, now: float) -> None:
        """Collect the reply to a pending snapshot request, and send a new request if one is due."""
        is_pending = self._pending_request is not None and self._pending_request[0] is client
        if is_pending:
            client.connection.pump()
            self._collect_reply()
        if now >= self._next_request_at and not (is_pending and self._pending_request):
            self._next_request_at = now + REPORT_INTERVAL_S
            self._pending_request = (client, client.request(Peek()))
            client.connection.wait_for(self._pending_request[1], now + SNAPSHOT_WAIT_S)
            self._collect_reply()

    def _collect_reply(self) -> None:
        if self._pending_request is not None and isinstance(snapshot := self._pending_request[1].value, dict):
            self._peer_stats = _extract_peer_stats(snapshot)
            self._pending_request = None


def _extract_peer_stats(snapshot: dict[str, Any]) -> dict[str, float]:
    """Extract the values of ``PEER_STAT_NAMES`` from a snapshot of the peer."""
    counters = snapshot["counters"]
    links = [row for row in snapshot["peers"] if row["state"] == "up"]
    return {
        **{name: counters[name] for name in COUNTER_NAMES},
        "machines": 1 + len(links),
        **snapshot["traffic"],
        "rtt_max_s": max((row["rtt_s"] or 0.0 for row in links), default=0.0),
    }


progress = TrainingProgress()


def record_evaluation(step: int, values: Mapping[str, object]) -> None:
    """Report the numbers among a framework's evaluation results, which may be the last of this process."""
    numbers = {name: value for name, value in values.items() if isinstance(value, float) and name != LOSS}
    progress.record_metrics(step, numbers)
    progress.flush()


def stats() -> dict[str, float]:
    """Return training and network statistics to log with Weights & Biases, TensorBoard or `print`.

    This is not a collective: any rank can call it on its own, at any time, even in every step. It queries
    this machine's peer at most once a second and waits at most 20 ms for the reply. In between, it returns
    the peer's most recent values.

    A value that is not known is 0. The result always has the same keys, except that a logged metric appears
    with its first value. These keys describe the calling process:

    | Key | Meaning |
    |---|---|
    | `frogzmq/steps` | Steps so far: backward passes that ran a collective, or a `Team`'s step count. |
    | `frogzmq/total_steps` | Steps in the whole run, if a `Team` knows its length. |
    | `frogzmq/epoch` | A `Team`'s current epoch, counted from 0. |
    | `frogzmq/loss` | A `Team`'s latest loss on the global batch. |
    | `frogzmq/metrics/<name>` | The latest value of `team.log(name=value)`, averaged over the members. |
    | `frogzmq/steps_per_s` | Steps per second, averaged over recent steps (about 5 s, or 5 slow steps). |
    | `frogzmq/elapsed_s` | Seconds since this process's first step. |
    | `frogzmq/left_s` | Estimated seconds until training ends, if a `Team` knows the length of the run. |
    | `frogzmq/waited_s` | Total seconds spent waiting for collectives and point-to-point messages. |
    | `frogzmq/waiting_share` | Fraction of the time spent waiting (0 to 1), over the same recent steps. |

    These keys describe this machine's peer. They cover all jobs on the machine since the peer started:

    | Key | Meaning |
    |---|---|
    | `frogzmq/ops_done` | Collective operations completed. |
    | `frogzmq/ops_failed` | Times that a rank was notified that its group had failed. |
    | `frogzmq/repairs_asked` | Missing chunks that were requested again from other machines. |
    | `frogzmq/machines` | Connected machines, including this one. |
    | `frogzmq/sent_bytes` | Bytes sent to other machines, including packet headers. |
    | `frogzmq/received_bytes` | Bytes received from other machines, including packet headers. |
    | `frogzmq/sent_bytes_per_s` | Upload rate over the last few seconds. |
    | `frogzmq/received_bytes_per_s` | Download rate over the last few seconds. |
    | `frogzmq/rtt_max_s` | Longest round-trip time to a connected machine, in seconds. |

    See `docs/guides/monitoring.md` for other ways to monitor a job.

    Returns:
        A new dict that maps each of the keys above to a number.

    Example:
        ```python
        for step, batch in enumerate(loader):
            loss = train_step(batch)
            wandb.log({"loss": loss.item(), **frogzmq.stats()}, step=step)
        ```
    """
    return {f"frogzmq/{name}": value for name, value in progress.collect_stats().items()}
