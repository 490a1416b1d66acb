"""Decides between a new run, a resume and a refusal, for every front end. This module does no I/O.

A launch continues the unfinished run that has its command and settings. Otherwise it begins a new run, and
keeps the unfinished one. If only code or data have changed, it is refused.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from enum import Enum
from typing import NamedTuple

from frogzmq.fabric.client.launches import LaunchInfo
from frogzmq.fabric.client.project_files import CODE_SUFFIXES, describe_edit
from frogzmq.fabric.store.runs import StoredRun
from frogzmq.fabric.wire.runs import Refusal, RunChoice
from frogzmq.fabric.wire.team import Setup
from frogzmq.team.protocol.samples import have_same_samples
from frogzmq.team.protocol.setups import changed_settings, frozen_differences


class Resume(Enum):
    """What the script asks for. The options ``--new`` and ``--resume`` take precedence."""

    DEFAULT = None
    UNFINISHED = "unfinished"  # as the default, but also if the code cannot be compared
    ALWAYS = "always"
    NEVER = "never"
    FRAMEWORK = "framework"  # as ALWAYS, but it keeps the learning rate, like `resume_from_checkpoint`


class Request(NamedTuple):
    """The training run that is about to begin.

    Attributes:
        setup: Describes the script, with all settings that identify its run.
        data: Describes the dataset and its order.
        earlier_loops: The number of loops that the script has ended in this directory.
        earlier_commands: The digests under which release 0.13 has recorded the command.
        has_resumed: Whether an earlier loop of the script has continued a run of its own command.
        changed_files: Returns the files that differ from a recipe. None if the code cannot be compared.
    """

    launch: LaunchInfo
    resume: Resume
    setup: Setup
    data: str
    earlier_loops: int = 0
    earlier_commands: frozenset[str] = frozenset()
    has_resumed: bool = False
    changed_files: Callable[[Mapping[str, str]], list[str]] | None = None


class Decision(NamedTuple):
    """Which run to continue. Without one, and without a refusal, a new run begins.

    Attributes:
        is_automatic: Whether the run continues only because nothing has changed.
        replaced: The unfinished run that the user has given up for the new one.
    """

    run: StoredRun | None = None
    is_automatic: bool = False
    replaced: StoredRun | None = None
    refusal: Refusal | None = None


def setup_of(run: StoredRun) -> Setup:
    return run.position.latest_setup or run.position.setup or Setup()


def is_finished(run: StoredRun) -> bool:
    """Return whether a run has finished. Release 0.13 has not recorded that for a Trainer's own script."""
    is_complete = setup_of(run).settings.get("steps") == str(run.position.step)
    return run.record.is_finished or (not run.record.command and is_complete)


def is_from(run: StoredRun, launch: LaunchInfo) -> bool:
    """Return whether ``launch`` began or saved this same training run before it was restarted."""
    record = run.record
    began_in = run.position.setup.training_id if run.position.setup else ""
    for training_id in (f"{record.launch}/{record.number}", began_in, *record.trainings):
        launch_id, _, number = training_id.partition("/")
        if launch.includes(launch_id) and number == str(launch.number):
            return True
    return False


def _has_no_command(run: StoredRun) -> bool:
    return not (run.record.command or setup_of(run).command)


def has_command(run: StoredRun, request: Request) -> bool:
    record = run.record
    if not record.allows_seed(request.launch.seed):
        return False
    if record.commands:
        return request.setup.command in record.commands and record.earlier_loops == request.earlier_loops
    if _has_no_command(run):  # it is from before release 0.13, and may be this command's
        return not run.is_set_aside
    return (record.command or setup_of(run).command) in request.earlier_commands


def decide(request: Request, runs: Sequence[StoredRun], shown: str = "the directory") -> Decision:
    """Decide what to do with the ``runs`` of the directory that is ``shown``. The latest comes first."""
    launch = request.launch
    alike = [run for run in runs if not changed_settings(request.setup, setup_of(run))]
    if restarted := [run for run in alike if is_from(run, launch)]:
        return Decision(restarted[0])
    of_this_command = [run for run in runs if has_command(run, request)]
    own = [run for run in of_this_command if not is_finished(run)]
    same = next((run for run in own if run in alike), None)
    if same is None and own and own[0] is of_this_command[0] and _has_other_data(request, own[0]):
        same = own[0]  # settings such as the number of steps can follow from the data
    has_saved_it = same is not None and same in alike and launch.includes(same.record.launch)
    choice = RunChoice.DEFAULT if has_saved_it else launch.choice  # an option applies only once
    if choice is RunChoice.NEW or (choice is RunChoice.DEFAULT and request.resume is Resume.NEVER):
        return Decision(replaced=same)
    is_asked_by_script = request.resume in (Resume.ALWAYS, Resume.FRAMEWORK)
    if choice is RunChoice.RESUME or is_asked_by_script:
        latest = list(runs)
        if choice is RunChoice.RESUME and request.has_resumed:  # the command's later folds have yet to begin
            latest = []
        elif not is_asked_by_script:  # its second fold must not continue its first
            latest = [run for run in runs if run.record.earlier_loops == request.earlier_loops]
        return Decision(same or next(iter([*own, *latest]), None))
    if same is None or (same.position.data and not same.position.step):
        return Decision(replaced=same)
    is_damaged = not same.position.data  # loading it reports that, unless another member has the state
    if has_saved_it or is_damaged:
        return Decision(same)
    if refusal := _find_refusal(request, same, shown):
        return Decision(refusal=refusal)
    return Decision(same, is_automatic=True)


def _has_other_data(request: Request, run: StoredRun) -> bool:
    """Return whether a run with steps had another number of samples, or other data files."""
    changed = request.changed_files(run.record.recipe) if request.changed_files else []
    has_other_files = any(not name.endswith((*CODE_SUFFIXES, ".json")) for name in changed)  # or settings
    has_other_length = run.position.data.partition(" ")[0] != request.data.partition(" ")[0]
    return run.position.step > 0 and not _has_no_command(run) and (has_other_files or has_other_length)


def _find_refusal(request: Request, run: StoredRun, shown: str) -> Refusal | None:
    saved, step = setup_of(run), run.position.step
    fundamental = []  # the changes with which the run cannot continue
    if run.position.data != request.data:
        fundamental.append(f"the dataset (from {run.position.data} to {request.data})")
    if frozen_differences(request.setup, saved):
        fundamental.append("the frozen base model")
    changed = request.changed_files(run.record.recipe) if request.changed_files else []
    if not fundamental and not have_same_samples(request.setup, saved):
        changed.append("the training data")
    if changed or fundamental:
        return Refusal(
            reason=describe_edit([*changed, *fundamental], step, shown), can_resume=not fundamental
        )
    if request.resume is Resume.DEFAULT and (request.changed_files is None or _has_no_command(run)):
        return Refusal(
            reason=f"There is an unfinished run at step {step} in {shown}, and its code cannot be compared "
            "with the code that is running now."
        )
    return None
