"""Carries out the ``decision`` in a checkpoint directory, and writes the record from which it is made."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, NoReturn

from frogzmq.base.platform import files
from frogzmq.base.text import list_some
from frogzmq.errors import ConfigError
from frogzmq.fabric.client.launches import explain_refusal
from frogzmq.fabric.client.project_files import describe_edit
from frogzmq.fabric.config import path_for_user
from frogzmq.fabric.store.checkpoints import CheckpointFiles
from frogzmq.fabric.store.runs import (
    RunLock,
    StoredRun,
    finishing_marker,
    list_runs,
    switch_run,
    teams_using,
    without_copies,
)
from frogzmq.fabric.wire.limits import TEAM_MEMBERS
from frogzmq.fabric.wire.runs import CheckpointRecord, Refusal, RunChoice
from frogzmq.fabric.wire.team import Position, Setup
from frogzmq.team.launch.exits import is_interactive
from frogzmq.team.launch.process import EndedLoop, ScriptProcess, can_compare_code, is_in_ray_worker
from frogzmq.team.launch.training import Training
from frogzmq.team.protocol.events import LogFunction
from frogzmq.team.protocol.setups import changed_settings
from frogzmq.team.schedule import name_of
from frogzmq.team.state.checkpoint.decision import (
    Decision,
    Request,
    Resume,
    decide,
    has_command,
    is_finished,
    setup_of,
)
from frogzmq.team.state.checkpoint.stops import forget_stops

LISTED_SETTINGS = 3


class DirectoryChoice:
    """One member's use of a checkpoint directory, which keeps its current run until ``settle``.

    This member may yet join a running team, or be refused by one.

    Attributes:
        decision: Which run to load, once the directory is open.
    """

    def __init__(
        self, directory: Path, process: ScriptProcess, request: Request, training: Training, log: LogFunction
    ) -> None:
        launch = request.launch
        self._directory = directory
        self._shown = os.fspath(path_for_user(directory))
        self._process = process
        self._training = training
        self._log = log
        self._project = process.files(launch)
        loops = sum(loop.directory == directory for loop in process.ended)
        self._request = request._replace(
            earlier_loops=loops,
            earlier_commands=process.earlier_commands(launch, loops),
            has_resumed=process.has_resumed,
            changed_files=self._changed_files if can_compare_code(launch) else None,
        )
        self._lock: RunLock | None = None
        self._is_settled = False
        self._has_met_others = False
        self._commands = [request.setup.command]
        self._trainings = [launch.training_id]
        self.decision = Decision()

    def _changed_files(self, recipe: Mapping[str, str]) -> list[str]:
        shares = self._request.launch.shares
        changed_shares = [name for name, digest in shares.items() if recipe.get(name, digest) != digest]
        return [*self._project.digests.changed(recipe), *changed_shares]

    # ------------------------------------------------------------------------------------ beginning
    def open(self, job: str, *, has_state: bool) -> None:
        """Decide, and keep other teams out. With ``has_state``, an interrupted loop continues instead.

        Raises:
            ConfigError: If another team is using the directory, or the user must choose what to do.
        """
        team, checkpoints = name_of(job)[:8], CheckpointFiles(self._directory)
        checkpoints.prepare()
        with ExitStack() as stack:
            with suppress(ConfigError):  # the directory is read-only
                stack.enter_context(checkpoints.editing())
            teams = teams_using(self._directory)
            if teams - {team}:
                raise ConfigError(
                    f"Another run is training in {self._shown} now. Wait for it, or give this one its own "
                    "checkpoint or output directory. To train one model with differing arguments, "
                    "give all processes one name, with `frogzmq run --job NAME` or the option job=NAME."
                )
            if not has_state:
                self.decision = decide(self._request, without_copies(list_runs(self._directory)), self._shown)
            if self.decision.refusal is not None and not teams:  # a running teammate has decided already
                self._refuse(self.decision.refusal)
            self._lock = RunLock(self._directory, team)
            self._lock.acquire()
        if not (teams or self._request.earlier_loops):
            for marker in self._directory.glob("step-*.finishing"):  # of leaders that have failed
                with suppress(OSError):
                    files.remove(marker)
        if not has_state:
            self._begin()

    def _begin(self) -> None:
        run, request = self.decision.run, self._request
        if run is not None and has_command(run, request):
            self._commands += run.record.commands
            self._process.has_resumed |= not is_finished(run)
        elif run is not None and request.launch.choice is RunChoice.RESUME and run.record.commands:
            text = f"This command has no unfinished run in {self._shown}, so it continues the latest run."
            self._log(f"{text} That one began with another command.", routine=True)
        if self.decision.is_automatic:
            self._log(f"Continuing the unfinished run of this command in {self._shown}.", routine=True)
        is_expected = request.launch.choice is RunChoice.RESUME or request.resume is Resume.FRAMEWORK
        if run is None and is_expected and request.launch.choice is not RunChoice.NEW:
            without = "Training begins at step 0, unless another member has a state."
            self._log(f"There is no run to resume in {self._shown}. {without}")

    def refuse_other_stream(self, step: int) -> None:
        """Refuse to continue by default, because a stream differs from that of the run's earlier steps."""
        if self.decision.is_automatic:
            self._refuse(Refusal(reason=describe_edit(["the training data"], step, self._shown)))

    def _refuse(self, refusal: Refusal) -> NoReturn:
        launch = self._request.launch
        self._training.report(Position(), refusal=refusal)
        main: Any = sys.modules.get("__main__")
        if launch.journal:  # the launcher prints both commands
            text = refusal.explain("pass --resume to `frogzmq run`", "pass --new")
        elif self._request.changed_files is None or launch.id:  # a notebook, or another launcher
            text = refusal.explain('pass the team option resume="always"', 'pass resume="never" once')
        else:
            program = ["-m", main.__spec__.name] if getattr(main, "__spec__", None) else sys.argv[:1]
            text = explain_refusal(refusal, ["run", "--nnodes", f"1:{TEAM_MEMBERS}", *program, *sys.argv[1:]])
        raise ConfigError(text)

    def settle(self, position: Position) -> None:
        """Set aside all runs but the one that the team trains at ``position``. Later calls do nothing."""
        if self._is_settled:
            return
        is_own_run = position.run_id == self._request.setup.run_id
        if self.decision.refusal is not None and is_own_run and not self._has_met_others:
            self._refuse(self.decision.refusal)  # the teammate that was using the directory has left
        self._is_settled = True
        chosen, replaced = self.decision.run, self.decision.replaced
        if chosen is not None and chosen.is_current_in(self._directory):
            return
        run_ids = [position.run_id, *([chosen.position.run_id] if chosen else [])]

        def is_over(run: StoredRun) -> bool:
            return is_finished(run) or (replaced is not None and run.position == replaced.position)

        with CheckpointFiles(self._directory).editing():
            runs = list_runs(self._directory)
            current = next((run for run in runs if run.position.run_id in run_ids), None)
            changed = switch_run(self._directory, runs, current, is_over)
        for run, path in changed:
            self._log_set_aside(run, path, is_over(run))
        restored = None if current is None or current.is_current_in(self._directory) else current.directory
        if restored:
            self._log(f"Restored the run that was set aside in {path_for_user(restored)}.")
        if changed or restored:
            forget_stops(self._directory)

    def _log_set_aside(self, run: StoredRun, path: Path, is_over: bool) -> None:
        text = f"The earlier run, at step {run.position.step}, is set aside in {path_for_user(path)}"
        if is_over:
            why = "it has finished" if is_finished(run) else "this launch starts over"
            self._log(f"{text}, because {why}. The next such run replaces it.", routine=True)
        elif any(loop.run_id == run.position.run_id for loop in self._process.ended):
            self._log(f"{text}, because its loop has ended.", routine=True)
        else:
            why = "it is from another command or loop"
            changes = changed_settings(self._request.setup, setup_of(run))
            if changes and has_command(run, self._request):
                why = list_some(changes, LISTED_SETTINGS, "; ")
            self._log(
                f"{text}, because {why}. It is unfinished, and its own command and settings continue it."
            )

    # --------------------------------------------------------------------------------------- saving
    def add_members(self, setups: Iterable[Setup]) -> None:
        """Let the run continue under the command, and within the launch, of each of these members."""
        for setup in setups:
            self._has_met_others = True
            self._commands = _with(self._commands, setup.command)
            self._trainings = _with(self._trainings, setup.training_id)

    def describe(self) -> dict[str, Any]:
        """Return the fields that a checkpoint adds to its position."""
        launch, setup, loaded = self._request.launch, self._request.setup, self.decision.run
        base = Path(".")
        with suppress(ValueError):  # it is outside the working directory
            base = self._project.digests.base.relative_to(Path(launch.directory).absolute())
        record = CheckpointRecord(
            launch=launch.id,
            number=launch.number,
            earlier_loops=self._request.earlier_loops,
            command=launch.command or setup.command,
            commands=_with(self._commands, setup.command),
            trainings=self._trainings,
            recipe=self._project.recipe() | launch.shares,
            base=base.as_posix() if str(base).isprintable() else ".",
            seed=loaded.record.seed if loaded and launch.seed is None else launch.seed,
        )
        return {"record": record, "latest_setup": setup}

    def end_loop(self, position: Position, *, is_leader: bool) -> None:
        """Note that the run has taken its last step. Call this before the final checkpoint is saved."""
        self._process.ended.append(EndedLoop(self._directory, position.step, position.run_id, is_leader))
        if is_leader:
            with suppress(OSError):  # the checkpoint reports a directory that cannot be written
                finishing_marker(self._directory, position.step).touch()

    def close(self) -> None:
        """Let other teams use the directory. Call this once the last checkpoint is written."""
        if self._lock is not None:
            self._lock.release()
        if is_interactive() or is_in_ray_worker():  # these processes outlive the user's code
            self._process.finish_runs()


def _with(names: list[str], name: str) -> list[str]:
    """Return the distinct names, of which the oldest are dropped if there are too many."""
    return list(dict.fromkeys([name, *names]))[:TEAM_MEMBERS]
