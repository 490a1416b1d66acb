"""``frogzmq doctor --device``: checks an accelerator, and prints a report for a bug tracker.

The checks are in ``frogzmq.fleet.device_checks``. They run in subprocesses, so a driver that crashes or
hangs cannot prevent the report. The two ranks use a temporary peer on loopback, which no other job can see.
"""

from __future__ import annotations

import json
import os
import platform
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import frogzmq
from frogzmq.base.compat import module_command
from frogzmq.errors import FrogError
from frogzmq.fabric.config import environment
from frogzmq.fabric.runtime.control import ControlConnection
from frogzmq.fleet.device_checks.probe import probe_devices

DEADLINE_S = 50.0  # for the ranks, in addition to the time that probing the devices takes
EXIT_TIMEOUT_S = 2.0  # for each process
POLL_INTERVAL_S = 0.05
QUOTED_LOG_LINES = 12
_PEER_SETTINGS = 'bind = "127.0.0.1"\nadvertise = ["127.0.0.1"]\nport = 0\ndiscover = false\n'
_JOB_VARIABLES = ("FROGZMQ_", "TORCHELASTIC_", "MASTER_", "RANK", "WORLD_SIZE", "LOCAL_", "GROUP_")
_RANK = "frogzmq.fleet.device_checks"

Ranks = list[subprocess.Popen[bytes]]


def report_device(name: str) -> bool:
    """Check the named device, or the default accelerator if ``name`` is empty. Return whether it failed."""
    started_at = time.monotonic()
    _print_fact("frogzmq", frogzmq.__version__)
    _print_fact("Python", platform.python_version())
    _print_fact("System", platform.platform())
    with ExitStack() as stack:
        temporary = tempfile.TemporaryDirectory(prefix="frogzmq-", ignore_cleanup_errors=True)
        directory = Path(stack.enter_context(temporary))
        (directory / "peer.toml").write_text(_PEER_SETTINGS, encoding="utf-8")
        (directory / "results").touch()
        stack.callback(_stop_peer, directory / "peer")
        ranks = [_start_rank(stack, directory, rank, name) for rank in (0, 1)]
        failed = _print_results(directory, ranks)
    if failed is None:
        return True
    seconds = time.monotonic() - started_at
    if failed:
        print(f"\nNot all checks passed ({seconds:.0f} s). Include all of this output in a bug report.")
    else:
        print(f"\nThe device passed all checks ({seconds:.0f} s).")
    return failed


def _start_rank(stack: ExitStack, directory: Path, rank: int, device: str) -> subprocess.Popen[bytes]:
    env = {
        name: value
        for name, value in environment().items()
        if name == "FROGZMQ_PLATFORM" or not name.startswith(_JOB_VARIABLES)
    }
    env["FROGZMQ_RUNTIME_DIR"] = str(directory / "peer")
    env["FROGZMQ_CONFIG"] = str(directory / "peer.toml")
    command = [*module_command(_RANK), str(os.getpid()), str(directory), str(rank), device]
    with open(directory / f"rank{rank}.log", "wb") as log:
        process = subprocess.Popen(command, env=env, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    stack.callback(_stop_rank, process)
    return process


def _stop_rank(process: subprocess.Popen[bytes]) -> None:
    process.kill()
    with suppress(subprocess.TimeoutExpired):  # a process that is stuck in a driver may survive
        process.wait(EXIT_TIMEOUT_S)


def _stop_peer(runtime: Path) -> None:
    """Stop the peer that the ranks have started, before its directory is removed."""
    with suppress(FrogError), ControlConnection(runtime, {}, EXIT_TIMEOUT_S) as peer:
        peer.stop(EXIT_TIMEOUT_S)


def _read_records(path: Path, ranks: Ranks) -> Iterator[dict[str, Any]]:
    """Yield the lines of JSON that rank 0 appends, until it exits, rank 1 fails, or the deadline passes."""
    count, waited_s = 0, 0.0
    while True:
        is_over = ranks[0].poll() is not None or ranks[1].poll() or waited_s > DEADLINE_S
        lines = path.read_bytes().split(b"\n")[:-1]
        yield from map(json.loads, lines[count:])
        count = len(lines)
        if is_over:
            return
        time.sleep(POLL_INTERVAL_S)
        waited_s += POLL_INTERVAL_S


def _print_results(directory: Path, ranks: Ranks) -> bool | None:
    """Print the records as they arrive. Return whether a check failed, or None if no device can be used."""
    failed = False
    running = "Startup"
    for record in _read_records(directory / "results", ranks):
        match record:
            case {"fact": label, "value": value}:
                _print_fact(label, value)
            case {"unavailable": reason}:
                print(f"\n{reason}")
                return None
            case {"devices": devices}:
                if not _probe(devices):
                    return None
            case {"started": check}:
                running = check
            case {"passed": summary}:
                print(f"ok   {running}: {summary}", flush=True)
            case {"failed": summary, "details": details}:
                failed = True
                _print_failure(running, summary, details)
            case {"finished": True}:
                return failed
    _print_unfinished(running, ranks, directory)
    return True


def _probe(devices: list[str]) -> bool:
    """Print whether the devices can compute, and return whether all can. The ranks continue meanwhile."""
    print()
    can_compute = True
    for finding in probe_devices(devices, environment()):
        print(finding.render(), flush=True)
        can_compute &= finding.state != "bad"
    return can_compute


def _print_unfinished(check: str, ranks: Ranks, directory: Path) -> None:
    """Report a check during which a rank exited, or the deadline passed."""
    reason = "It did not finish in time. If this machine is busy, try again when it is idle."
    if (code := ranks[0].poll()) is not None:
        reason = f"The process exited with code {code}."
    elif code := ranks[1].poll():
        reason = f"The second process exited with code {code}."
    _print_failure(check, reason, _log_tail(directory / "rank0.log"))
    if partner_log := _log_tail(directory / "rank1.log"):
        _print_details(f"Output of the second process:\n{partner_log}")


def _log_tail(path: Path) -> str:
    return "\n".join(path.read_text("utf-8", errors="replace").splitlines()[-QUOTED_LOG_LINES:])


def _print_fact(label: str, value: str) -> None:
    print(f"{label + ':':<10}{value}", flush=True)


def _print_failure(check: str, summary: str, details: str) -> None:
    print(f"BAD  {check}: {summary}", flush=True)
    _print_details(details)


def _print_details(text: str) -> None:
    for line in text.splitlines():
        print(f"     | {line}".encode("ascii", "backslashreplace").decode(), flush=True)
