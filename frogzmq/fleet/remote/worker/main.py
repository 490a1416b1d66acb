"""The worker's process: its main loop and its connection to the peer."""

from __future__ import annotations

import gc
import logging
import queue
import signal
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

import frogzmq
from frogzmq.base.platform import processes, signals
from frogzmq.errors import FrogError
from frogzmq.fabric.client.calls import RemoteCalls
from frogzmq.fabric.config import state_dir
from frogzmq.fabric.keys.keys import KEY_FILE, load, load_or_create
from frogzmq.fabric.runtime.directories import is_listening
from frogzmq.fabric.wire.reports import printable
from frogzmq.fleet.remote.channel import SERVICE, WorkerChannel, WorkerEndpoint
from frogzmq.fleet.remote.worker import lifecycle
from frogzmq.fleet.remote.worker.build import Build
from frogzmq.fleet.remote.worker.job import JobContext
from frogzmq.fleet.remote.worker.lifecycle import Phase
from frogzmq.fleet.remote.worker.poll_thread import PollThread
from frogzmq.fleet.remote.worker.service import Worker
from frogzmq.fleet.remote.worker.settings import Policy, WorkerSettings, describe_allowed, worker_dir
from frogzmq.fleet.remote.worker.workspace import Resources

logger = logging.getLogger(__name__)

TICK_S = 0.25
MAINTENANCE_INTERVAL_S = 1.0
MAINTAINED_JOBS_PER_S = 100  # Maintenance examines every job, so with many jobs it runs less often.
PEER_RESTART_WAIT_S = 5.0  # how long a lost peer may take to restart, before the worker starts one
EXIT_TIMEOUT_S = lifecycle.LEAVE_GRACE_S + 10.0
GC_THRESHOLD = 100_000  # new objects. By default, the collector doubles the time to list many files.
MAX_PENDING_EVENTS = 100  # while there is no peer
_EXIT_SIGNALS = (*signals.STOP_REQUESTS, *signals.HANGUP)


class WorkerProcess:
    """Runs a worker in the main thread. Create it inside ``lock.exclusive``.

    Args:
        calls: The connection to the peer.
        starts_peer: Whether to start a peer if the lost one does not return.
    """

    def __init__(self, calls: RemoteCalls, env: Mapping[str, str], *, starts_peer: bool = True) -> None:
        self._starts_peer = starts_peer
        self._calls = calls
        self._env = env
        self._state = state_dir(calls.directory, env)
        self._tasks: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self._events: deque[tuple[str, str]] = deque(maxlen=MAX_PENDING_EVENTS)
        self._changed = threading.Condition()
        self._ask_now = threading.Event()
        self._exiting = threading.Event()
        self._signal_count = 0
        self._announced: tuple[WorkerSettings, str] | None = None
        keys = load_or_create(self._state)
        directory = worker_dir(self._state)
        self._policy = Policy(self._state, keys.public)
        self._build = Build(Path(frogzmq.__file__).parent)
        self._resources = Resources(directory, calls.directory, env, self._copy_build(directory / "build"))
        context = JobContext(
            self._resources, self._changed, self._tasks.put, self._announce, self._ask_now.set
        )
        self._worker = Worker(directory, keys, self._policy, context)
        self._poll_thread = PollThread(self._worker, self._ask_now)

    def _copy_build(self, root: Path) -> Path | None:
        try:
            return self._build.use_copy(root)
        except OSError:
            self._announce(
                "warning",
                f"Cannot copy frogzmq to {root}, so installing another build can fail this worker's jobs. "
                "Check that the disk has space, and restart the worker.",
            )
            return None

    def run(self) -> None:
        """Return after SIGTERM or Ctrl-C, once the job's processes have exited."""
        gc.set_threshold(GC_THRESHOLD)
        processes.raise_open_file_limit()  # a keeper holds content for each line of a sweep
        for signum in _EXIT_SIGNALS:
            if signal.getsignal(signum) != signal.SIG_IGN:
                signal.signal(signum, self._on_signal)
        signals.accept_from_other_processes()
        try:
            self._serve(self._calls)
            threading.Thread(target=self._stay_connected, name="frogzmq-reconnect", daemon=True).start()
            threading.Thread(target=self._maintain, name="frogzmq-storage", daemon=True).start()
            threading.Thread(target=self._watch_build, name="frogzmq-build", daemon=True).start()
            while not self._signal_count:
                self._step()
            self._exit()
        finally:
            self._exiting.set()
            self._poll_thread.close()
            self._calls.close()

    def _on_signal(self, *_: object) -> None:
        self._signal_count += 1
        self._worker.is_exiting = True
        self._tasks.put(lambda: None)

    def _step(self) -> None:
        task = None
        with suppress(queue.Empty):
            task = self._tasks.get(timeout=TICK_S)
        with self._changed:
            # First, because systemd signals the worker and its job at once, and that exit is not a failure.
            self._worker.tick()
            if task is not None:
                task()
            self._announce_settings()
        while self._events and self._calls.lost is None:
            try:
                self._calls.log_event(*self._events[0])
            except FrogError:
                break
            self._events.popleft()

    def _exit(self) -> None:
        """Treat the jobs as in a pause. After a second signal, exit at once, which kills them."""
        deadline = time.monotonic() + EXIT_TIMEOUT_S
        while self._signal_count < 2 and time.monotonic() < deadline:
            self._step()
            with self._changed:
                for job in self._worker.active:
                    if job.lifecycle.phase is Phase.PREPARING:
                        job.suspend_preparation()
                if all(job.lifecycle.phase in (Phase.HELD, Phase.PREPARING) for job in self._worker.active):
                    return

    def _announce(self, kind: str, text: str) -> None:
        text = printable(text.encode(errors="replace").decode())
        self._events.append((kind, text))
        with suppress(OSError):  # the terminal may be closed
            print(f"{time.strftime('%H:%M:%S')} {text}", flush=True)

    def _announce_settings(self) -> None:
        settings = self._policy.settings
        unavailable = self._worker.unavailable() or self._worker.draining()
        previous, was_unavailable = self._announced or (None, "")
        if previous is None or (previous.allowed, previous.hours) != (settings.allowed, settings.hours):
            hours = f" Its hours are {settings.hours}." if settings.hours else ""
            self._announce(
                "worker",
                f"The worker on {self._worker.name} runs jobs from {describe_allowed(settings)}.{hours}",
            )
        if unavailable != was_unavailable:
            self._announce("worker", unavailable or "The worker is available again.")
        self._announced = settings.model_copy(deep=True), unavailable

    def _serve(self, calls: RemoteCalls) -> None:
        worker = self._worker
        worker.name = calls.me.name
        worker.keys = load(self._state / KEY_FILE)  # the owner may have replaced it
        self._policy.own_key = worker.keys.public
        self._resources.runtime_dir = calls.directory
        calls.serve(SERVICE, WorkerEndpoint(worker.keys, worker.handle))
        self._calls = calls
        self._poll_thread.channel = WorkerChannel(calls, worker.keys)
        self._ask_now.set()

    def _stay_connected(self) -> None:
        while not self._exiting.wait(TICK_S):
            if self._calls.lost is not None and not self._signal_count:
                self._poll_thread.channel = None
                self._announce("warning", f"{self._calls.lost} The worker is reconnecting.")
                self._calls.close()
                self._reconnect()

    def _reconnect(self) -> None:
        reported = ""
        start_at = time.monotonic() + PEER_RESTART_WAIT_S
        while not self._exiting.wait(TICK_S) and not self._signal_count:
            may_start = self._starts_peer and time.monotonic() >= start_at
            if not may_start and not is_listening(self._calls.directory):
                continue
            calls = None
            try:
                calls = RemoteCalls(self._calls.directory, self._env, persistent=True)
                self._serve(calls)
                self._announce("worker", "The worker is connected to the peer again.")
                return
            except FrogError as error:
                if calls is not None:
                    calls.close()
                if str(error) != reported:
                    reported = str(error)
                    self._announce("warning", reported)
                self._exiting.wait(PEER_RESTART_WAIT_S)

    def _watch_build(self) -> None:
        while not self._exiting.wait(TICK_S):
            self._worker.is_outdated = self._build.has_changed(time.monotonic())

    def _maintain(self) -> None:
        storage = self._worker.storage
        while not self._exiting.wait(max(len(storage.jobs) / MAINTAINED_JOBS_PER_S, MAINTENANCE_INTERVAL_S)):
            try:
                storage.maintain()
            except Exception:
                logger.exception("An internal error occurred while deleting old jobs.")
