"""Reads the runs in an output directory: which of them a launch needs, and whether it will be refused."""

from __future__ import annotations

import math
import re
import sys
from collections import defaultdict
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path

from frogzmq.base.platform import files
from frogzmq.errors import ConfigError
from frogzmq.fabric.client import recipes
from frogzmq.fabric.client.launches import explain_refusal
from frogzmq.fabric.client.project_files import (
    CODE_SUFFIXES,
    CONFIGURATION_SUFFIXES,
    DATA_SUFFIXES,
    EDITED_OR_WRITTEN,
    Digests,
    describe_edit,
    mark_written,
)
from frogzmq.fabric.store.checkpoints import CheckpointFiles
from frogzmq.fabric.store.runs import SET_ASIDE_DIRECTORY, StoredRun, list_runs, without_copies
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.launch import JobSpec
from frogzmq.fabric.wire.runs import Refusal, RunChoice
from frogzmq.fleet.remote.launcher.merging import checkpoint_directories
from frogzmq.fleet.remote.launcher.records import ReturnedFile
from frogzmq.integrations.programs.hooks import Hooks

_OWN_CHOICE = re.compile(rb"resume\w*\W+(always|never|[Tt]rue)")  # in a script or its configuration


def _has_command(run: StoredRun, command: str) -> bool:
    return command in (run.record.command, *run.record.commands)


def is_unneeded(path: Path, command: str) -> bool:
    """Return whether ``path`` has the chunks of a run that is set aside, and that ``command`` cannot resume.

    The manifests are always shipped. If a job has deleted them, this deletes the chunks too.
    """
    if not path.match(f"{SET_ASIDE_DIRECTORY}/[0-9]*/chunks"):
        return False
    directory = path.parents[2]
    with CheckpointFiles(directory).editing():
        if not CheckpointFiles(path.parent).has_checkpoints():
            files.remove_tree(path)
            return True
        runs = without_copies(list_runs(directory))
    latest = {run.record.earlier_loops: run for run in reversed(runs)}.values()  # which --resume can select
    unfinished = [run for run in runs if not run.record.is_finished]
    own = [run for run in unfinished if _has_command(run, command) or not run.record.commands]
    return all(run.directory != path.parent for run in (*own, *latest))


def mark_returned_files(
    root: Path, returned: Mapping[str, ReturnedFile], names: Collection[str]
) -> list[str]:
    """Keep the files that the jobs with these ``names`` have returned from counting as a team's inputs.

    A local run marks the files that it writes in the same way. Returns those that a worker must mark too.
    """
    paths = [
        path
        for path, file in returned.items()
        if path.endswith((*CONFIGURATION_SUFFIXES, *DATA_SUFFIXES)) and len(path) <= limits.NAME_CHARS
        if file.job.rpartition("-")[0] in names and (root / path).is_file()
    ]
    for path in paths:
        mark_written(root / path)
    return sorted(paths, key=lambda path: path.count("/"))[: limits.RECIPE_ENTRIES]


def refuse_edited_run(root: Path, spec: JobSpec, output: str, paths: list[str]) -> None:
    """Raise ``ConfigError`` if the job's code or data differ from those of its command's unfinished run.

    Only the script knows its settings, so an edit of those is refused too. ``paths`` are in ``output``, which
    is the local path of the job's output.
    """
    has_own_option = recipes.experiment_arguments(spec.arguments) != spec.arguments
    if spec.choice is not RunChoice.DEFAULT or has_own_option:
        return
    command = recipes.identify_command(spec.script, spec.arguments)
    seed = Hooks.decode(spec.hooks).seed if spec.hooks else None
    own: defaultdict[tuple[str, int], list[StoredRun]] = defaultdict(list)  # by directory and loop
    for prefix in sorted(checkpoint_directories(paths)):
        shown = Path(output, prefix)
        if shown.parent.name != SET_ASIDE_DIRECTORY:
            for run in without_copies(list_runs(root / shown)):
                if _has_command(run, command) and run.record.allows_seed(seed) and run.position.step:
                    own[str(shown), run.record.earlier_loops].append(run)
    for (directory, _), runs in own.items():
        changes = [_changes(root, run, spec) for run in runs if not run.record.is_finished]
        if not runs[0].record.is_finished and all(changes) and not _may_choose(root, runs[0]):
            refusal = Refusal(reason=describe_edit(changes[0], runs[0].position.step, directory))
            raise ConfigError(explain_refusal(refusal, sys.argv[1:]))


def _changes(root: Path, run: StoredRun, spec: JobSpec) -> list[str]:
    recipe = {name: digest for name, digest in run.record.recipe.items() if digest != EDITED_OR_WRITTEN}
    shares = [
        name for name in recipes.differences(recipe, spec.recipe) if name.startswith(recipes.SHARE_PREFIX)
    ]
    return [*Digests(root / run.record.base, since=math.inf).changed(recipe), *shares]


def _may_choose(root: Path, run: StoredRun) -> bool:
    """Return whether the script seems to choose for itself, as with ``resume="always"``."""
    for name in run.record.recipe:
        with suppress(OSError):
            if name.endswith(CODE_SUFFIXES) and _OWN_CHOICE.search(
                (root / run.record.base / name).read_bytes()
            ):
                return True
    return False
