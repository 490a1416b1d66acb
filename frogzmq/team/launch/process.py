"""What this process knows about its script: the command, the files, and the loops that it has run."""

from __future__ import annotations

import atexit
import inspect
import logging
import os
import sys
import time
from collections import Counter
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import frogzmq
from frogzmq.base.platform import forks
from frogzmq.errors import FrogError
from frogzmq.fabric.client import recipes
from frogzmq.fabric.client.launches import LaunchInfo
from frogzmq.fabric.client.project_files import (
    CONFIGURATION_SUFFIXES,
    DATA_SUFFIXES,
    ProjectFiles,
    find_root,
    is_installed,
)
from frogzmq.fabric.client.script import configuration_digests, digest_words
from frogzmq.fabric.config import LAUNCH_VARIABLE, WORKER_JOB_VARIABLE, environment
from frogzmq.fabric.runtime.schedulers import is_ray_worker
from frogzmq.fabric.store.runs import finish_run
from frogzmq.team.launch.exits import has_failed, is_interactive

logger = logging.getLogger(__name__)


class EndedLoop(NamedTuple):
    """A loop that has taken its last step, and its checkpoint directory."""

    directory: Path
    step: int
    run_id: str
    is_leader: bool


def is_in_ray_worker() -> bool:
    """Return whether this process is a Ray worker, rather than a script that a task has started."""
    ray = sys.modules.get("ray")
    return is_ray_worker(environment()) and ray is not None and bool(ray.is_initialized())


def command_line() -> list[str]:
    """Return the program and its arguments, unless those are of a notebook's kernel or a Ray worker."""
    env, main = environment(), sys.modules.get("__main__")
    has_script = hasattr(main, "__file__") or sys.argv[:1] in (["-c"], ["-"]) or LAUNCH_VARIABLE in env
    return sys.argv if has_script and sys.argv and not is_in_ray_worker() else [""]


def _script() -> Path | None:
    file = getattr(sys.modules.get("__main__"), "__file__", None) or ""
    return Path(os.path.realpath(file)) if os.path.isfile(file) else None


def can_compare_code(launch: LaunchInfo) -> bool:
    """Return whether the code that creates the team is in files, unlike a notebook's or a Ray driver's."""
    if is_in_ray_worker():
        callers = [info.frame for info in inspect.stack(0) if not is_installed(info.filename)]
        return bool(callers) and callers[0].f_globals.get("__name__") != "__main__"
    return not is_interactive() and (_script() is not None or bool(launch.journal))


class ScriptProcess:
    """The state that the training runs of one script share. It has started at the Unix time ``since``.

    Attributes:
        closed: The number of training runs that it has left, by the ID of their launch.
        stopped: The launches in which ``frogzmq stop`` has ended one of them.
        has_resumed: Whether one of them has continued the unfinished run of its own command.
        ended: The loops whose runs count as finished once the script has ended well.
    """

    def __init__(self, since: float) -> None:
        self._since = since
        self._files: ProjectFiles | None = None
        self.closed: Counter[str] = Counter()
        self.stopped: set[str] = set()
        self.has_resumed = False
        self.ended: list[EndedLoop] = []

    def command(self, launch: LaunchInfo) -> str:
        """Return the digest of the command. Under ``--team``, the launcher's counts, also in a child."""
        program, *arguments = command_line()
        return launch.command if launch.team_command else recipes.identify_command(program, arguments)

    def earlier_commands(self, launch: LaunchInfo, earlier_loops: int) -> frozenset[str]:
        """Return the digests under which release 0.13 has recorded this command."""
        program, *arguments = command_line()
        words = recipes.describe_command(program, arguments).values()
        own = digest_words([*words, *configuration_digests(arguments)])
        return frozenset([launch.team_command or own, digest_words([own, str(earlier_loops)])])

    def files(self, launch: LaunchInfo) -> ProjectFiles:
        if self._files is None:
            directory, script = Path(launch.directory).absolute(), _script()
            if script is not None and is_installed(script):
                script = None
            root = directory if WORKER_JOB_VARIABLE in environment() else find_root(script, directory)
            words = [word.rpartition("=")[2] for word in command_line()[1:]]
            named = [Path(os.path.normpath(directory / word)) for word in words if word]
            output = directory / launch.output if launch.output else None
            self._files = ProjectFiles(root, script, named, output, self._since)
            _watch_writes()
        return self._files

    def finish_runs(self) -> None:
        """Record that the script has ended well."""
        ended, self.ended = self.ended, []
        for directory, step, run_id, is_leader in ended:
            try:
                finish_run(directory, step, run_id, is_leader=is_leader)
            except FrogError as error:
                logger.warning("The run in %s has finished, but counts as unfinished. %s", directory, error)


_process = ScriptProcess(frogzmq._imported_at)


def this_process() -> ScriptProcess:
    return _process


@cache
def _watch_writes() -> None:
    def hook(event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR):
            target = arguments[0]
        elif event == "os.rename":
            target = arguments[1]
        else:
            return
        if _process._files is not None and str(target).endswith((*CONFIGURATION_SUFFIXES, *DATA_SUFFIXES)):
            with suppress(OSError):
                _process._files.digests.notice_write(os.path.realpath(target))

    sys.addaudithook(hook)


@forks.in_child
def _start_over() -> None:
    global _process
    _process = ScriptProcess(time.time())


@atexit.register
def _finish_at_exit() -> None:
    """After a stop, the next launch still needs the earlier runs. A launcher decides from its exit code."""
    if not (has_failed() or _process.stopped or LAUNCH_VARIABLE in environment()):
        _process.finish_runs()
