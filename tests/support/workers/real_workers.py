"""Paired peers on loopback, with workers and a way to send them requests.

::

    with Cluster(tmp_path, "laptop", "a", "b") as cluster:
        laptop, a, b = cluster.machines
        a.start_worker("--allow", "laptop")
        job = laptop.launch(laptop.spec({"train.py": "print('hello')"}, [a]), [a])
        assert laptop.wait_for(a, job, JobState.FINISHED).exit_code == 0
"""

from __future__ import annotations

import os
import secrets
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from support.cli.commands import frogzmq
from support.peers.processes import Fleet, PeerProcess, _environment
from support.running.ports import free_port
from support.running.waiting import DEADLINE_S, wait_until

from frogzmq.errors import PeerUnreachable
from frogzmq.fabric.client.calls import RemoteCalls
from frogzmq.fabric.keys.keys import load_or_create, peer_id_of
from frogzmq.fabric.keys.known_hosts import KnownHosts
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.store.importing import add_path
from frogzmq.fabric.wire import launch
from frogzmq.fabric.wire.launch import JobSpec, JobState, JobStatus
from frogzmq.fleet.remote.channel import WorkerChannel
from frogzmq.fleet.remote.sealing import seal_instruction
from frogzmq.fleet.remote.worker.records import NAME_CHARS


class Machine:
    """A peer, its optional worker, and the requests that it sends to other machines' workers."""

    def __init__(self, fleet: Fleet, name: str) -> None:
        self.name = name
        self.runtime_dir = fleet.directory / name
        self.runtime_dir.mkdir(mode=0o700)
        self.keys = load_or_create(self.runtime_dir)
        self.id = peer_id_of(self.keys.public)
        self.port = free_port()
        self.peer: PeerProcess
        self.worker: subprocess.Popen[bytes] | None = None
        self.worker_log = fleet.directory / f"{name}-worker.log"
        self._fleet = fleet
        self._config = fleet.directory / f"{name}.toml"
        self._config.write_text(
            f'name = "{name}"\ndiscover = false\nbind = "127.0.0.1"\nport = {self.port}\n'
        )
        self._calls: RemoteCalls | None = None
        self._channel: WorkerChannel

    @property
    def env(self) -> dict[str, str]:
        """The environment for a command on this machine."""
        return _environment(self.runtime_dir) | {
            "HF_HOME": os.fspath(self.runtime_dir / "huggingface"),
            "PIP_CONFIG_FILE": os.devnull,
            "FROGZMQ_CONFIG": os.fspath(self._config),  # a peer that a command starts must stay on loopback
        }

    def start_peer(self) -> None:
        config = f'bind = "127.0.0.1"\nport = {self.port}'
        self.peer = self._fleet.start(
            name=self.name, config=config, runtime_dir=self.runtime_dir, ready=False
        )

    def frogzmq(self, *arguments: str, code: int = 0) -> str:
        """Run a command in this process, and return its output."""
        return frogzmq(self.runtime_dir, *arguments, code=code)

    # ------------------------------------------------------------------------------------ the worker
    def start_worker(
        self,
        *options: str,
        accelerators: int | None = 0,
        env: Mapping[str, str] | None = None,
        before: str = "pass",
        ready: bool = True,
    ) -> None:
        """Run ``frogzmq worker`` with ``options``.

        Args:
            accelerators: How many it finds. With None it asks torch, which takes several seconds.
            before: Python statements to run in its process first.
        """
        if accelerators is not None:
            before += "\nimport frogzmq.fleet.remote.accelerators as module"
            before += f"\nmodule.count = lambda env: {accelerators}"
        code = f"{before}\nfrom frogzmq.cli.main import app\napp(prog_name='frogzmq')"
        with self.worker_log.open("ab") as log:
            self.worker = subprocess.Popen(
                [sys.executable, "-c", code, "worker", *options],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                env=self.env | dict(env or {}),
                cwd=self._fleet.directory,
            )
        if ready:
            self.wait_for_worker()

    def wait_for_worker(self) -> None:
        def answers() -> bool:
            assert self.worker is not None
            assert self.worker.poll() is None, self.worker_text()
            try:
                return bool(self.status(self))
            except PeerUnreachable:
                return False

        wait_until(answers, lambda: f"the worker to answer:\n{self.worker_text()}")

    def stop_worker(self, signum: int = signal.SIGTERM) -> int:
        assert self.worker is not None
        self.worker.send_signal(signum)
        return self.worker.wait(DEADLINE_S)

    def worker_text(self) -> str:
        return self.worker_log.read_text(errors="replace") if self.worker_log.exists() else ""

    def job_dir(self, spec: JobSpec) -> Path:
        """The job's directory on this machine. Its working directory is ``work`` in there."""
        return self.runtime_dir / "worker" / "jobs" / spec.id[:NAME_CHARS]

    # -------------------------------------------------------------------------------------- requests
    def request(self, worker: Machine, request: launch.WorkerRequest, reply_type: type[Any]) -> Any:
        if self._calls is None or self._calls.lost is not None:
            self.disconnect()
            self._calls = RemoteCalls(self.runtime_dir)
            self._channel = WorkerChannel(self._calls, self.keys)
        return self._channel.request(worker.keys.public, request, reply_type, DEADLINE_S)

    def disconnect(self) -> None:
        if self._calls is not None:
            self._calls.close()
            self._calls = None

    def add(self, files: Mapping[str, str]) -> str:
        """Add a directory with these files to this machine's store, and return its digest."""
        root = self._fleet.directory / f"files-{secrets.token_hex(4)}"
        for name, text in files.items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(text, encoding="utf-8")
        with Store.of_peer(self.runtime_dir) as store:
            return add_path(store, root, copy=True).digest

    def spec(self, files: Mapping[str, str], workers: Sequence[Machine], **fields: Any) -> JobSpec:
        """Describe an elastic job that runs the first of ``files``."""
        defaults = {
            "id": secrets.token_hex(16),
            "name": "test",
            "created_at": time.time(),
            "project": self.add(files),
            "script": next(iter(files)),
            "elastic": True,
            "min_nodes": 1,
            "max_nodes": len(workers),
            "timeout_s": DEADLINE_S,
            "workers": [worker.id for worker in workers],
        }
        return JobSpec(**(defaults | fields))

    def seal(
        self, instruction: JobSpec | launch.StopInstruction, recipients: Sequence[Machine]
    ) -> launch.SealedInstruction:
        return seal_instruction(self.keys, [machine.keys.public for machine in recipients], instruction)

    def launch(self, spec: JobSpec, workers: Sequence[Machine], later: Sequence[Machine] = ()) -> JobSpec:
        """Send a job to ``workers``. The machines in ``later`` can get the instruction from them."""
        request = launch.LaunchRequest(order=self.seal(spec, [*workers, *later]))
        for worker in workers:
            self.request(worker, request, JobStatus)
        return spec

    def stop(
        self, spec: JobSpec, workers: Sequence[Machine], later: Sequence[Machine] = (), *, force: bool = False
    ) -> None:
        instruction = self.seal(launch.StopInstruction(id=spec.id, force=force), [*workers, *later])
        for worker in workers:
            self.request(worker, launch.JobStopRequest(order=instruction), JobStatus)

    def status(self, worker: Machine) -> launch.WorkerStatus:
        return self.request(worker, launch.StatusRequest(), launch.WorkerStatus)

    def log(self, worker: Machine, spec: JobSpec) -> str:
        """Return the beginning of the job's log."""
        reply = self.request(worker, launch.LogRequest(id=spec.id, offset=0), launch.LogReply)
        return reply.data.decode(errors="replace")

    def wait_for(self, worker: Machine, spec: JobSpec, state: JobState) -> JobStatus:
        """Wait until the job has ``state`` on ``worker``. Fails at once if it ends in another state."""

        def reached() -> JobStatus | None:
            job = next((job for job in self.status(worker).jobs if job.id == spec.id), None)
            if job is None or job.state is state:
                return job
            assert not job.state.is_final, f"{job}\n{self.log(worker, spec)}"
            return None

        return wait_until(reached, lambda: f"the state {state}: {self.status(worker)}")

    def wait_for_log(self, worker: Machine, spec: JobSpec, text: str, count: int = 1) -> str:
        def logged() -> str:
            reply = self.request(worker, launch.LogRequest(id=spec.id, offset=0), launch.LogReply)
            log = reply.data.decode(errors="replace")
            assert log.count(text) >= count or not reply.status.state.is_final, f"{reply.status}\n{log}"
            return log if log.count(text) >= count else ""

        return wait_until(logged, lambda: f"{text!r}: {self.status(worker)}\n{self.log(worker, spec)}")


class Cluster:
    """Machines that are all paired and connected. No worker runs until ``start_worker`` is called."""

    def __init__(self, directory: Path, *names: str) -> None:
        self.fleet = Fleet(directory)
        self.machines = [Machine(self.fleet, name) for name in names]
        for machine in self.machines:
            with KnownHosts(machine.runtime_dir).edit() as hosts:
                for other in self.machines:
                    if other is not machine:
                        hosts.allow(other.keys.public, other.name, [f"tcp://127.0.0.1:{other.port}"])

    def __enter__(self) -> Cluster:
        try:
            for machine in self.machines:
                machine.start_peer()
            for machine in self.machines:
                machine.peer.wait_ready()
            self.wait_until_connected()
        except BaseException:
            self.fleet.close()
            raise
        return self

    def wait_until_connected(self) -> None:
        for machine in self.machines:
            machine.peer.wait_for(
                lambda snapshot: (
                    sum(row["state"] == "up" for row in snapshot["peers"]) >= len(self.machines) - 1
                ),
            )

    def __exit__(self, *_: object) -> None:
        workers = [machine.worker for machine in self.machines if machine.worker is not None]
        try:
            for worker in workers:
                if worker.poll() is None:
                    worker.terminate()
            for worker in workers:
                worker.wait(DEADLINE_S)
        finally:
            for worker in workers:
                if worker.poll() is None:
                    worker.kill()
                    worker.wait()
            for machine in self.machines:
                machine.disconnect()
                print(f"--- the worker on {machine.name}\n{machine.worker_text()}")
            self.fleet.close()
        for machine in self.machines:
            assert "Traceback" not in machine.worker_text()
