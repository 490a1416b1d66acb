"""Fake ``systemctl --user`` and ``loginctl``. Usage: ``python fake_systemd.py STATE_DIR PROGRAM ARGS...``.

``start`` really runs the unit's command, in the environment of a user manager (``manager.json``) rather than
the caller's. Files in STATE_DIR: ``calls`` logs every call, ``no-bus`` and ``no-permission`` inject failures,
and ``linger``, ``enabled``, ``loaded``, ``pid`` and ``journal`` hold the state. The subdirectory ``worker``
has the state of the worker's unit.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from pathlib import Path


def directives(text: str, name: str) -> list[str]:
    """Return the words of all ``name=`` lines of a unit, unquoted and with ``%%`` resolved."""
    lines = re.findall(rf"^{name}=(.*)$", text, re.MULTILINE)
    assert not any("%" in line.replace("%%", "") for line in lines), f"unescaped specifier in {lines}"
    return [word for line in lines for word in shlex.split(line.replace("%%", "%"))]


def main_pid(state: Path) -> int:
    try:
        pid = int((state / "pid").read_text())
        return pid if Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z" else 0
    except OSError:
        return 0


def stop(state: Path) -> None:
    if pid := main_pid(state):
        os.kill(pid, signal.SIGTERM)
    deadline = time.monotonic() + 30
    while main_pid(state):
        assert time.monotonic() < deadline, "the service did not stop"
        time.sleep(0.02)
    (state / "pid").unlink(missing_ok=True)


def start(state: Path) -> None:
    if main_pid(state):
        return
    unit = (state / "loaded").read_text()
    env = json.loads(((state.parent if state.name == "worker" else state) / "manager.json").read_text())
    env |= dict(word.split("=", 1) for word in directives(unit, "Environment"))
    for name in directives(unit, "UnsetEnvironment"):
        env.pop(name, None)
    command = [word.replace("$$", "$") for word in directives(unit, "ExecStart")]
    with open(state / "journal", "ab") as journal:
        process = subprocess.Popen(
            command, env=env, cwd=env["HOME"], stdin=subprocess.DEVNULL, stdout=journal, stderr=journal
        )
    (state / "pid").write_text(str(process.pid))


def systemctl(state: Path, arguments: list[str]) -> None:
    if (state / "no-bus").exists():
        sys.exit("Failed to connect to bus: No medium found")
    if arguments[-1].endswith("frogzmq-worker.service"):
        state /= "worker"
        state.mkdir(exist_ok=True)
    match arguments:
        case ["--user", "show", "--property=MainPID", "--value", _]:
            print(main_pid(state))
        case ["--user", "show", "--property=SubState", "--value", _]:
            print("running" if main_pid(state) else "auto-restart")
        case ["--user", "status", *_]:
            print((state / "journal").read_text())
            sys.exit(3)
        case ["--user", "enable", path]:
            (state / "enabled").write_text(path)
            (state / "loaded").write_text(Path(path).read_text())
        case ["--user", "disable", _]:
            (state / "enabled").unlink()
        case ["--user", "start", _]:
            start(state)
        case ["--user", "stop", _]:
            stop(state)
        case _:
            assert arguments == ["--user", "daemon-reload"], arguments
            for enabled in state.rglob("enabled"):
                enabled.with_name("loaded").write_text(Path(enabled.read_text()).read_text())


def loginctl(state: Path, arguments: list[str]) -> None:
    if arguments[0] == "show-user":
        print("yes" if (state / "linger").exists() else "no")
        return
    assert arguments == ["--no-ask-password", "enable-linger", str(os.getuid())], arguments
    if (state / "no-permission").exists():
        sys.exit("Could not enable linger: Access denied")
    (state / "linger").touch()


if __name__ == "__main__":
    with open(Path(sys.argv[1]) / "calls", "a") as calls:
        print(*sys.argv[2:], file=calls)
    {"systemctl": systemctl, "loginctl": loginctl}[sys.argv[2]](Path(sys.argv[1]), sys.argv[3:])
