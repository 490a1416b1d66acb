"""A simulated machine: a Python installation with a runtime directory, and the commands that run on it."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil
from environments import Environment
from processes import JobError, Word, clean_environment

TIMEOUT_S = 600.0  # for any one event; importing torch under qemu can take minutes on a busy computer
EXIT_MARK = "$ exit code "
Record = dict[str, Any]


class Command:
    """A running command. Threads collect its output and its exit code, and notify ``changed``."""

    def __init__(
        self, name: str, words: Sequence[Word], log: Path, changed: threading.Condition, **options: Any
    ) -> None:
        self.name = name
        self.lines: list[str] = []
        self.records: list[Record] = []
        self.exit_code: int | None = None
        self.expected_code = 0
        self._changed = changed
        reader, writer = os.pipe()
        process = subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=writer, stderr=writer, **options)
        threading.Thread(target=self._mark_exit, args=[process, writer], daemon=True).start()
        threading.Thread(target=self._follow, args=[reader, log], daemon=True).start()

    @property
    def has_failed(self) -> bool:
        return self.exit_code not in (None, self.expected_code)

    @staticmethod
    def _mark_exit(process: subprocess.Popen[bytes], writer: int) -> None:
        # The end of the pipe would not do: under Wine, a peer keeps the pipe of the command that started it.
        os.write(writer, f"\n{EXIT_MARK}{process.wait()}\n".encode())
        os.close(writer)

    def _follow(self, reader: int, log: Path) -> None:
        with open(reader, errors="replace") as pipe, open(log, "a", buffering=1) as file:
            print(f"$ {self.name}", file=file)
            for line in filter(None, map(str.rstrip, pipe)):
                print(line, file=file)
                with self._changed:
                    self._add(line)
                    self._changed.notify_all()

    def _add(self, line: str) -> None:
        if line.startswith(EXIT_MARK):
            self.exit_code = int(line.removeprefix(EXIT_MARK))
            return
        self.lines.append(line)
        if text := line.partition("record {")[2]:
            with suppress(ValueError):  # a kill can cut a line short
                self.records.append(json.loads("{" + text))

    def last_output(self) -> str:
        return "\n".join([f"--- {self.name}", *self.lines[-25:]])


class Machine:
    """One of the two machines. ``changed`` is notified whenever a command prints a line or exits."""

    def __init__(self, environment: Environment, port: int, logs: Path, changed: threading.Condition) -> None:
        self.environment = environment
        self.name = environment.name
        self.commands: list[Command] = []
        self._logs = logs
        self._changed = changed
        self.directory = Path("/dev/shm", self.name)  # private to the sandbox
        self.directory.mkdir(mode=0o700)
        shutil.copy(Path(__file__).with_name("workload.py"), self.directory)
        settings = self.directory / "peer.toml"
        settings.write_text(
            f'name = "{self.name}"\nport = {port}\nadvertise = ["127.0.0.1"]\ndiscover = false\n'
        )
        variables = clean_environment() | environment.variables()
        for service in environment.services():
            # Their children outlive them and would keep a pipe open.
            subprocess.run(service, env=variables, stdin=subprocess.DEVNULL, timeout=TIMEOUT_S, check=True)
        self._variables = variables | {
            "FROGZMQ_RUNTIME_DIR": environment.path(self.directory / "runtime"),
            "FROGZMQ_CONFIG": environment.path(settings),
            "HF_HUB_CACHE": environment.path(self.directory / "hub"),
            "HF_HUB_OFFLINE": "1",
        }

    def start(self, *arguments: str, cwd: Path | None = None) -> Command:
        """Start ``frogzmq`` with these arguments, by default in the machine's directory."""
        words = [*self.environment.python(), "-m", "frogzmq", *arguments]
        name = f"frogzmq {arguments[0]} on {self.name}"
        log = self._logs / f"{self.name}.log"
        self.commands.append(
            Command(name, words, log, self._changed, cwd=cwd or self.directory, env=self._variables)
        )
        return self.commands[-1]

    def _processes(self) -> list[psutil.Process]:
        # The sandbox shows only its own processes. A peer or a Wine process is not a descendant.
        runtime_dir = self._variables["FROGZMQ_RUNTIME_DIR"]
        return [
            process
            for process in psutil.process_iter(["environ"])
            if (process.info["environ"] or {}).get("FROGZMQ_RUNTIME_DIR") == runtime_dir
        ]

    def kill(self) -> int:
        """End the launcher, the rank and the peer at once, like a power failure. Returns their number."""
        self.commands.clear()
        processes = self._processes()
        for end in (psutil.Process.suspend, psutil.Process.kill):  # so that none can react to another's end
            for process in processes:
                with suppress(psutil.NoSuchProcess):
                    end(process)
        return len(processes)

    def save_peer_logs(self) -> None:
        for path in (self.directory / "runtime").glob("*.log"):
            shutil.copy(path, self._logs / f"{self.name}-{path.name}")


def wait_until(
    event: str, condition: Callable[[], Any], machines: list[Machine], changed: threading.Condition
) -> Any:
    """Wait until ``condition`` returns something, and return that. ``event`` completes "waiting for".

    Raises:
        JobError: If a command fails, if all commands have ended, or if the timeout expires.
    """
    commands = [command for machine in machines for command in machine.commands]

    def is_hopeless() -> bool:
        codes = [command.exit_code for command in commands]
        return any(command.has_failed for command in commands) or None not in codes

    with changed:
        in_time = changed.wait_for(lambda: condition() or is_hopeless(), TIMEOUT_S)
        failed = [command for command in commands if command.has_failed]
        if not failed and (result := condition()):
            return result
        if failed:
            problem = f"{failed[0].name} exited with code {failed[0].exit_code}"
        else:
            problem = "All commands ended" if in_time else f"Timed out after {TIMEOUT_S:g} s"
        outputs = [machine.commands[-1].last_output() for machine in machines if machine.commands]
        raise JobError("\n".join([f"{problem} while waiting for {event}.", *outputs]))
