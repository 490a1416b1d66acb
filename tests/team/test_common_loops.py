"""Common hand-written loops either equal one stock process, or are refused before they do damage.

Each row of ``TABLE`` runs alone, and in one run with joins, a failure and a resume. With ``--exhaustive``,
each of those also has a separate run. The oracle is the nested PyTorch loop on the batches that the team
has trained on. To add a row, write a recipe in ``support.team.recipes``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import torch
from support.team.members import Member, Members, crash, note, wait_for_members
from support.team.recipes import epochs, forward_state, losses, optimizers, structure, validation
from support.team.recipes.base import (
    BATCH_SIZE,
    EPOCHS,
    FIRST_PHASE_EPOCHS,
    SAMPLES,
    MicroBatches,
    Recipe,
    WholeBatches,
)
from support.team.recipes.stock import BestStateDict, Epoch, train_stock
from support.team.scripted import ScriptedMember, ScriptedTeam

from frogzmq import BestWeights, Checkpoint, Team


@dataclass(frozen=True)
class Equal:
    """All members end with the stock loop's result, except for the one on ``broken_machine``, which fails."""

    broken_machine: str | None = None


@dataclass(frozen=True)
class Refused:
    """The members raise a ``ConfigError``, and the last checkpoint is right.

    Attributes:
        name: The tensor, object or option that the error names.
        after_epochs: The number of epochs before the recipe does what is refused.
        within_steps: The most steps that may complete after those epochs, unless ``needs_company``.
        needs_company: Whether one member cannot notice the mistake, and gets the stock loop's result.
    """

    name: str
    after_epochs: int = 0
    within_steps: int = 2
    needs_company: bool = False


EQUAL = Equal()

# A refused recipe is followed by its remedies, if it has any.
TABLE: dict[type[Recipe], Equal | Refused] = {
    Recipe: EQUAL,
    MicroBatches: EQUAL,
    WholeBatches: EQUAL,
    # Losses
    losses.ClassWeights: EQUAL,
    losses.ClassWeightsTimesConstant: EQUAL,
    losses.ClassWeightsInMicroBatches: EQUAL,
    losses.ClassWeightsInWholeBatches: EQUAL,
    losses.PositiveWeights: EQUAL,
    losses.FocalLoss: EQUAL,
    losses.IgnoreIndex: EQUAL,
    losses.IgnoreIndexWithClassesInTheMiddle: EQUAL,
    losses.WeightedByTokens: EQUAL,
    losses.LabelSmoothing: EQUAL,
    losses.SummedCrossEntropy: EQUAL,
    losses.SummedSquaredError: EQUAL,
    losses.SumDividedByBatchSize: EQUAL,
    losses.Distillation: EQUAL,
    losses.DistillationPlusLabels: EQUAL,
    losses.InBatchNegatives: EQUAL,
    losses.GradientPenalty: EQUAL,
    losses.ManualAccumulation: EQUAL,
    losses.BrokenGpu: Equal(broken_machine="b"),
    losses.ClassWeightsWithPlainBackward: EQUAL,
    losses.ClassWeightsPlusPenalty: EQUAL,
    losses.ClassWeightsPlusPenaltyWithWeight: EQUAL,
    losses.ClassWeightsPlusPenaltyInWholeBatches: EQUAL,
    losses.PaddedLabelSmoothing: EQUAL,
    losses.PaddedLabelSmoothingWithWeight: EQUAL,
    losses.MaskedMean: EQUAL,
    losses.MaskedMeanWithWeight: EQUAL,
    losses.AdversarialTrainingWithFullBackward: Refused("backward()", within_steps=0),
    losses.AdversarialTraining: EQUAL,
    # Epochs
    epochs.BucketSampler: EQUAL,
    epochs.BucketSamplerWithOwnGenerator: EQUAL,
    epochs.AugmentationTurnedOff: EQUAL,
    epochs.SkippedLastBatch: EQUAL,
    epochs.SkippedLastBatchWithWarmUp: EQUAL,
    epochs.SkippedLastBatchWithScaler: EQUAL,
    # The model's structure
    structure.TiedWeights: EQUAL,
    structure.LayerwiseFreezing: EQUAL,
    structure.UnfreezingWithNewOptimizer: Refused("RMSprop", FIRST_PHASE_EPOCHS, within_steps=0),
    structure.Unfreezing: EQUAL,
    structure.Pruning: Refused("body.weight", FIRST_PHASE_EPOCHS, within_steps=0),
    structure.PruningWithMaskFromTheStart: EQUAL,
    structure.PruningPreparedWithIdentity: EQUAL,
    structure.GrownEmbedding: Refused("words.weight", FIRST_PHASE_EPOCHS, within_steps=0),
    structure.AddedHead: Refused("second_head.weight", FIRST_PHASE_EPOCHS, within_steps=0),
    structure.HeadFrozenUntilNeeded: EQUAL,
    # State that changes before the backward pass has ended
    forward_state.SpectralNormHook: EQUAL,
    forward_state.SpectralNormParametrization: EQUAL,
    forward_state.WeightNorm: EQUAL,
    forward_state.MomentumEncoder: EQUAL,
    forward_state.MomentumEncoderUpdatedInPlace: EQUAL,
    forward_state.GrowingRotaryCache: EQUAL,
    forward_state.BatchNorm: EQUAL,
    forward_state.QueueOfNegatives: Refused("queue"),
    forward_state.RunningNormalizer: Refused("middle.center"),
    forward_state.QuantizationObserver: Refused("middle.", needs_company=True),
    forward_state.Codebook: Refused("middle.codebook"),
    forward_state.CodebookUpdatedFromTheGlobalBatch: EQUAL,
    forward_state.BroadcastBuffers: EQUAL,
    forward_state.ActNorm: Refused("middle."),
    forward_state.ActNormInitializedBeforeTheLoop: EQUAL,
    forward_state.EmbeddingWithMaxNorm: Refused("words.weight"),
    forward_state.EmbeddingShrunkAfterTheStep: EQUAL,
    forward_state.Sam: Refused("body.weight"),
    forward_state.SamWithNoSync: Refused("body.weight"),
    forward_state.WeightNoise: Refused("body.weight"),
    forward_state.WeightNoiseOnCopies: EQUAL,
    # Optimizers, schedulers and averages
    optimizers.WeightClipping: EQUAL,
    optimizers.Lookahead: EQUAL,
    optimizers.ScheduleFree: EQUAL,
    optimizers.ScheduleFreeSwitchedBeforeTheForwardPass: EQUAL,
    optimizers.SecondOptimizerLeftOut: Refused("RMSprop", within_steps=0),
    optimizers.SeveralOptimizers: EQUAL,
    optimizers.CenterLoss: Refused("RMSprop"),
    optimizers.CenterLossInTheModel: EQUAL,
    optimizers.LearnedTemperature: Refused("optimizer", within_steps=0),
    optimizers.LearnedTemperatureInTheModel: EQUAL,
    optimizers.LinearDecayLeftOut: Refused("LambdaLR", within_steps=0),
    optimizers.LinearDecay: EQUAL,
    optimizers.WarmUpLeftOut: Refused("LambdaLR", within_steps=0),
    optimizers.PlateauLeftOut: Refused("ReduceLROnPlateau", within_steps=0),
    optimizers.FullRecipe: EQUAL,
    optimizers.Gan: Refused("--as-backend", within_steps=0),
    optimizers.GanWithNoSync: Refused("--as-backend", within_steps=0),
    optimizers.GanWithCriticLeftOut: Refused("RMSprop"),
    optimizers.GanWithCriticBesideTheModel: Refused("critic_optimizer", within_steps=0),
    optimizers.GanWithSimultaneousSteps: EQUAL,
    # Validation
    validation.BestEpoch: EQUAL,
    validation.EvaluationEveryFourSteps: EQUAL,
    validation.MeanTeacher: EQUAL,
    validation.EmaCopyWithDropout: EQUAL,
    validation.AucCollectedInEvaluate: Refused("auc", needs_company=True),
    validation.AucFromPredict: EQUAL,
}


# ------------------------------------------------------------------------------ the members' script
class Step(NamedTuple):
    number: int
    epoch: int
    indices: list[int]


def train(
    kind: type[Recipe], checkpoint: Checkpoint | None, before_step: Callable[[Team], None] = lambda team: None
) -> dict[str, Any]:
    recipe = kind(BestWeights)
    team = Team(recipe.model, recipe.optimizer, checkpoint=checkpoint, **recipe.parts, **recipe.team_options)
    options = {"global_batch_size": BATCH_SIZE, "epochs": EPOCHS, **recipe.batch_options}
    for batch in team.batches(recipe.dataset, **options):
        before_step(team)
        if recipe.skips(batch):
            continue
        recipe.step(team, batch)
        if team.global_indices:
            note(Step(team.step, team.epoch, team.global_indices))
        if team.is_epoch_end:
            recipe.end_epoch(team)
    return recipe.result()


# ------------------------------------------------------------------------------ what happens to the team
EARLY_STEP = 2
DEATH_STEP = 5
LATE_STEP = 10  # in the middle of the first epoch after the first phase

Script = Callable[[], dict[str, Any]]


def alone(scripted: ScriptedTeam, script: Script) -> None:
    scripted.run(script)


def joins(scripted: ScriptedTeam, script: Script) -> None:
    scripted.start(script, speeds=[20])
    scripted.run_to(EARLY_STEP)
    scripted.join(script, speed=30)
    scripted.run_to(LATE_STEP)
    scripted.join(script, speed=10)
    scripted.finish()


def death(scripted: ScriptedTeam, script: Script) -> None:
    leader, *_ = scripted.start(script, script, script, speeds=[20, 30, 10])
    scripted.run_to(DEATH_STEP)
    leader.kill()
    scripted.finish()


def resume(scripted: ScriptedTeam, script: Script) -> None:
    """Members that were refused are started again too, and must not get past the refusal."""
    scripted.start(script, script, speeds=[20, 10])
    kill_all_at(scripted, LATE_STEP)
    scripted.run(script, script, speeds=[10, 30])


def all_events(scripted: ScriptedTeam, script: Script) -> None:
    (leader,) = scripted.start(script, speeds=[20])
    scripted.run_to(EARLY_STEP)
    scripted.join(script, speed=30)
    scripted.join(script, speed=10)
    scripted.run_to(DEATH_STEP)
    leader.kill()
    kill_all_at(scripted, LATE_STEP)
    scripted.start(script, speeds=[10])
    scripted.run_to(LATE_STEP + 1)
    scripted.join(script, speed=30)
    scripted.finish()


def kill_all_at(scripted: ScriptedTeam, step: int) -> None:
    scripted.run_to(step)
    for member in scripted.all:
        if not member.has_exited:
            member.kill()
    scripted.finish()


EVENTS = [
    alone,
    pytest.param(all_events, marks=pytest.mark.integration),
    *(pytest.param(events, marks=pytest.mark.table("trainers")) for events in (joins, death, resume)),
]


# ------------------------------------------------------------------------------ comparing with the oracle
def steps_of(members: Sequence[ScriptedMember | Member]) -> list[Step]:
    """Return the steps that counted. A step that was repeated after a resume replaces the earlier one."""
    steps = {step.number: step for member in members for step in member.notes}
    return sorted(steps.values())


def by_epoch(steps: list[Step]) -> list[Epoch]:
    return [[step.indices for step in steps if step.epoch == epoch] for epoch in range(EPOCHS)]


def is_complete(kind: type[Recipe], batches: Epoch) -> bool:
    """Return whether the batches have each sample once."""
    trained = [index for indices in batches for index in indices if index not in kind.optional_samples]
    return sorted(trained) == sorted(set(range(SAMPLES)) - kind.optional_samples)


def assert_equal(found: Any, expected: Any) -> None:
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-9)


def check_result(kind: type[Recipe], steps: list[Step], member: ScriptedMember | Member) -> None:
    assert member.error is None
    for epoch, batches in enumerate(by_epoch(steps)):
        assert is_complete(kind, batches), f"Epoch {epoch} has missed or repeated samples."
    assert_equal(member.value, train_stock(kind, by_epoch(steps)).result())


def check_equal(kind: type[Recipe], expected: Equal, members: list[ScriptedMember]) -> None:
    for member in members:
        if member.machine == expected.broken_machine:
            assert member.error is not None, "The broken member has stayed in the team."
        elif not member.was_killed:
            check_result(kind, steps_of(members), member)


def check_refused(kind: type[Recipe], expected: Refused, members: list[ScriptedMember], folder: Path) -> None:
    steps = steps_of(members)
    assert any(member.error for member in members), "No member was refused."
    for member in members:
        if member.error is not None:
            assert member.error.startswith("ConfigError: ")
            assert expected.name in member.error
        elif not member.was_killed:
            assert expected.needs_company, f"{member} was not refused."
            check_result(kind, steps, member)
    right_steps = sum(step.epoch < expected.after_epochs for step in steps)
    assert all(is_complete(kind, batches) for batches in by_epoch(steps)[: expected.after_epochs])
    if not expected.needs_company:
        assert len(steps) <= right_steps + expected.within_steps, "The refusal came late."

    saved = Checkpoint(folder).load()
    saved_steps = saved.position.step if saved else 0
    assert saved_steps >= right_steps - 1, "The refusal has cost steps that were right."
    if saved is not None:
        assert saved_steps <= len(steps), "The checkpoint has a step that the script did not complete."
        stored = by_epoch(steps[:saved_steps])
        epoch = saved.position.epoch
        oracle = train_stock(kind, stored[:epoch], unfinished=stored[epoch] if epoch < EPOCHS else None)
        assert_equal(saved.value["model"], oracle.model.state_dict())
        kind(BestStateDict).model.load_state_dict(saved.value["model"])


@pytest.mark.parametrize("events", EVENTS)
@pytest.mark.parametrize("kind", TABLE)
def test_a_loop_equals_one_process_or_is_refused(
    scripted: ScriptedTeam, tmp_path: Path, kind: type[Recipe], events: Callable[[ScriptedTeam, Script], None]
) -> None:
    expected = TABLE[kind]
    if isinstance(expected, Refused) and expected.needs_company and events is alone:
        expected = EQUAL
    resumes = events in (resume, all_events)
    checkpoint = None
    if isinstance(expected, Refused):
        checkpoint = Checkpoint(tmp_path, steps=1)
    elif resumes:
        checkpoint = Checkpoint(tmp_path, steps=LATE_STEP - 1)

    events(scripted, partial(train, kind, checkpoint))

    print([member.error for member in scripted.all])  # the checks below decide which errors are expected
    if isinstance(expected, Refused):
        check_refused(kind, expected, scripted.all, tmp_path)
    else:
        check_equal(kind, expected, scripted.all)
        if resumes:
            assert scripted.all[-2].notes[0].number >= LATE_STEP - 1, "The run has started over."


# ------------------------------------------------------------------------------ DataLoader workers
def train_with_workers(folder: Path, awaits_second_at: int = -1, dies_at: int = -1) -> dict[str, Any]:
    checkpoint = Checkpoint(folder, steps=1)

    def before_step(team: Team) -> None:
        if team.step == awaits_second_at:
            wait_for_members(team, 2)
        if team.step == dies_at:
            checkpoint.wait()
            crash()

    return train(epochs.AugmentationTurnedOffInWorkers, checkpoint, before_step)


@pytest.mark.integration
def test_loader_workers_see_a_changed_dataset_in_the_next_epoch(members: Members, tmp_path: Path) -> None:
    """Workers need real processes, so one run has the join, the death and the resume."""
    script = partial(train_with_workers, tmp_path / "checkpoint")
    (first,) = members.start(partial(script, awaits_second_at=EARLY_STEP, dies_at=DEATH_STEP))
    members.collect_until(lambda: len(first.notes) == EARLY_STEP or first.has_exited)
    members.start(partial(script, dies_at=LATE_STEP))
    members.finish()
    (resumed,) = members.start(script)
    members.finish()
    check_result(epochs.AugmentationTurnedOffInWorkers, steps_of(members.all), resumed)
    assert resumed.notes[0].number == LATE_STEP
