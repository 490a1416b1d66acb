"""Finds what a job has left behind: processes, shared memory, files, and leases in a peer's arena."""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from support.running.waiting import wait_until

from frogzmq.fabric.memory.arena import arena_directories

PERSISTENT = {"start.lock", "peer.lock", "peer.log", "events.jsonl", "events.1.jsonl", "keys"}
"""Files in a runtime directory that are meant to remain after its peer exits."""


def running_pids(runtime_dirs: Iterable[Path]) -> list[int]:
    """Return the pids of the ranks, launchers and ephemeral peers that use one of the runtime directories."""
    env_entries = [f"FROGZMQ_RUNTIME_DIR={runtime_dir}".encode() for runtime_dir in runtime_dirs]
    pids = []
    for entry in os.listdir("/proc"):
        if not entry.isdigit() or int(entry) == os.getpid():
            continue
        try:
            environ = Path(f"/proc/{entry}/environ").read_bytes().split(b"\0")
            state = Path(f"/proc/{entry}/stat").read_text().rpartition(")")[2].split()[0]
        except OSError:
            continue
        if state != "Z" and any(env_entry in environ for env_entry in env_entries):
            pids.append(int(entry))
    return pids


def command_line(pid: int) -> str:
    """Return a process's command line, for use in failure messages."""
    try:
        text = Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
    except OSError:
        return f"{pid} (exited)"
    return f"{pid}: {text[:200]}"


def wait_until_exited(runtime_dirs: Iterable[Path], *, ignore: Iterable[int] = ()) -> None:
    """Wait until all processes that use the runtime directories have exited."""
    runtime_dirs = list(runtime_dirs)
    ignored = set(ignore)

    def remaining() -> set[int]:
        return set(running_pids(runtime_dirs)) - ignored

    wait_until(lambda: not remaining(), lambda: f"the exit of {[command_line(pid) for pid in remaining()]}")


def shared_memory(runtime_dir: Path) -> Path:
    """Return the directory that holds the arena of a runtime directory."""
    return arena_directories(runtime_dir)[0]


def assert_nothing_left_behind(runtime_dir: Path) -> None:
    """Assert that a peer that has exited left no files behind and logged no internal error."""
    log = runtime_dir / "peer.log"
    text = log.read_text(errors="replace") if log.exists() else ""
    assert "An internal error occurred (" not in text, text[-4000:]
    assert not shared_memory(runtime_dir).exists()
    files = {str(path.relative_to(runtime_dir)) for path in runtime_dir.rglob("*") if path.is_file()}
    files |= {path.name for path in runtime_dir.iterdir() if path.is_socket()}
    extra = {name for name in files if name.partition("/")[0] not in PERSISTENT}
    assert not extra, f"left behind in {runtime_dir}: {sorted(extra)}"


def is_idle(snapshot: dict[str, Any]) -> bool:
    """Return whether a peer has released all resources of all jobs."""
    return (
        not snapshot["groups"]
        and snapshot["open_ops"] == 0
        and snapshot["plane"]["ops"] == 0
        and snapshot["plane"]["heap_bytes"] == 0
        and snapshot["plane"]["early_bytes"] == 0
        and snapshot["plane"]["reserved_bytes"] == 0
        and snapshot["arena"]["leased_bytes"] == 0
        and not any(process["rank"] for process in snapshot["processes"])
    )
