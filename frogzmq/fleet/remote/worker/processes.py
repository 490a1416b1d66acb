"""The processes of a job: the local launcher (see ``job_main``) and everything that it starts."""

from __future__ import annotations

import json
import os
import signal
import threading
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import NamedTuple

from frogzmq.base.compat import module_command
from frogzmq.base.platform import children, processes, signals, terminal
from frogzmq.errors import FrogError
from frogzmq.fabric.client.calls import RemoteCalls
from frogzmq.fabric.config import (
    JOB_OUTPUT_VARIABLE,
    QUEUED_JOB_VARIABLE,
    RESTARTED_VARIABLE,
    SWEEP_LINE_VARIABLE,
    WORKER_JOB_VARIABLE,
    job_files_dir,
)
from frogzmq.fabric.runtime.control import ANSWER_TIMEOUT_S
from frogzmq.fabric.runtime.directories import is_listening
from frogzmq.fabric.wire.launch import JobSpec
from frogzmq.fabric.wire.messages.stopping import STOP_WORKER_JOB, WorkerStop
from frogzmq.fleet.local.queries import needs_other_machines
from frogzmq.integrations.programs.hooks import Hooks

DRAIN_TIMEOUT_S = 5.0  # a process that has escaped can keep the output pipe open
KILL_PASSES = 5  # a process can start another while it is being killed
_READ_BYTES = 1 << 16


class Installation(NamedTuple):
    """What a prepared job runs with."""

    python: Path
    env: Mapping[str, str]
    nproc: int


def launcher_arguments(spec: JobSpec, nproc: int) -> list[str]:
    """Return the arguments of ``job_main`` that follow the worker's pid."""
    fields = {
        "job": spec.rendezvous_name,
        "nproc": nproc,
        "node_rank": -1,
        "timeout_s": max(spec.timeout_s, 1),
        "nnodes": spec.min_nodes,
        "max_nodes": spec.max_nodes if spec.elastic else None,
        "max_restarts": spec.max_restarts,
        "choice": spec.choice,
        "launch_id": spec.job_id,
        "recipe": spec.recipe,
        "output": spec.output,
        "sweep_line": spec.sweep.line if spec.sweep else 0,
    }
    if spec.hooks:
        hooks = Hooks.decode(spec.hooks)
        fields["hooks"] = hooks._replace(checkpoint=hooks.checkpoint or spec.output).encode()
    script = f"./{spec.script}" if spec.script.startswith("-") else spec.script
    program = ["-m", script] if spec.module else [script]
    return [json.dumps(fields), *program, *spec.arguments]


def _queue_variables(directory: Path, spec: JobSpec) -> dict[str, str]:
    """Return the variables with which a queued job stays out of other jobs' teams and checkpoints."""
    variables = {}
    if spec.keeper:
        variables[QUEUED_JOB_VARIABLE] = spec.rendezvous_name
    if spec.sweep:
        variables[SWEEP_LINE_VARIABLE] = f"{spec.sweep.full_name}:{spec.sweep.line}"
        if spec.output:
            variables[JOB_OUTPUT_VARIABLE] = os.path.realpath(job_files_dir(directory) / spec.output)
    return variables


def kill_job_processes(directory: Path, spared: Collection[int] = ()) -> bool:
    """Kill all other processes of the job in ``directory``, even those that have left its process tree.

    They are recognized by a variable that they or one of their ancestors have. On Linux, the job's first
    process remains an ancestor of them all. A peer that the job has started is spared. Returns whether they
    are gone.
    """
    # On Windows, the direct parent is a virtual environment's python.exe, which reports this one's exit code.
    own = {os.getpid(), os.getppid(), children.parent_pid(), *spared}
    for _ in range(KILL_PASSES):
        marked = processes.with_variable(WORKER_JOB_VARIABLE, os.fspath(directory))
        found = {pid for root in marked for pid in (root, *processes.descendants_of(root))}
        victims = [
            pid
            for pid in found - own
            if processes.is_alive(pid) and "frogzmq.fabric.daemon" not in processes.command_line_of(pid)
        ]
        if not victims:
            return True
        for pid in victims:
            signals.send(pid, signals.KILL)
    return False


def files_being_written(directory: Path) -> set[str]:
    """Return the paths that the processes of the job in ``directory`` have open for writing."""
    pids = processes.with_variable(WORKER_JOB_VARIABLE, os.fspath(directory))
    return {path for pid in pids for path in processes.written_files_of(pid)}


def is_in_team(runtime_dir: Path, directory: Path) -> bool:
    """Return whether a process of the job in ``directory`` is in a team or a rendezvous."""
    pids = set(processes.with_variable(WORKER_JOB_VARIABLE, os.fspath(directory)))
    return needs_other_machines(runtime_dir, pids.__contains__)


def stop_team(runtime_dir: Path, directory: Path, requester: str) -> bool:
    """Ask the members of the job in ``directory`` to stop their team.

    The script then continues after its training loop. Returns False if no member could be asked.
    """
    if not is_listening(runtime_dir):
        return False
    request = WorkerStop(requester=requester, worker_job=directory.name).model_dump_json().encode()
    try:
        with RemoteCalls(runtime_dir) as calls:
            calls.call(calls.me.peer, STOP_WORKER_JOB, request, ANSWER_TIMEOUT_S)
    except FrogError:
        return False
    return True


class JobProcesses:
    """Starts a job's processes. Create it in the main thread.

    ``on_output`` and then ``on_exit(code)`` are called in other threads.
    """

    def __init__(
        self,
        directory: Path,
        spec: JobSpec,
        installation: Installation,
        *,
        is_restart: bool,
        on_output: Callable[[bytes], None],
        on_exit: Callable[[int], None],
    ) -> None:
        self._directory = directory
        command = [
            os.fspath(installation.python),
            *module_command("frogzmq.fleet.remote.worker.job_main")[1:],
        ]
        command += [str(os.getpid()), *launcher_arguments(spec, installation.nproc)]
        env = {**terminal.UTF8_ENVIRONMENT, **installation.env, WORKER_JOB_VARIABLE: os.fspath(directory)}
        env |= {"PYTHONUNBUFFERED": "1", RESTARTED_VARIABLE: str(int(is_restart))}
        env |= _queue_variables(directory, spec)
        env["PWD"] = os.path.realpath(job_files_dir(directory))  # as a shell would set it
        reader, writer = os.pipe()
        try:
            self._group = children.start_group(command, env, stdout=writer, stderr=writer)
        except BaseException:
            os.close(reader)
            raise
        finally:
            os.close(writer)
        self._copier = threading.Thread(target=_copy, args=[reader, on_output], daemon=True)
        self._copier.start()
        threading.Thread(target=self._wait, args=[on_exit], name="frogzmq-job", daemon=True).start()

    def terminate(self) -> None:
        """Ask the processes to save a checkpoint and exit."""
        if self._group.process.returncode is None:
            self._group.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        if self._group.process.returncode is None:
            # The first process goes last, because it adopts the children that the others start meanwhile.
            kill_job_processes(self._directory, spared=[self._group.process.pid])
            self._group.send_signal(signals.KILL)

    def _wait(self, on_exit: Callable[[int], None]) -> None:
        code = self._group.process.wait()
        kill_job_processes(self._directory)
        self._group.close()
        self._copier.join(DRAIN_TIMEOUT_S)
        on_exit(signals.exit_status(code))


def _copy(fd: int, on_output: Callable[[bytes], None]) -> None:
    with open(fd, "rb", buffering=0) as pipe:
        while data := pipe.read(_READ_BYTES):
            on_output(data)
