"""Keeps the script's own epoch loop in line with the team's single iterator.

The n-th loop over the training loader is the team's epoch n. An epoch that the team has already finished is
*skipped*: it has one placeholder batch that is not trained on, so that variables such as ``loss`` exist
afterward. The script's code for such an epoch sees a model from a later one. The member is then *outdated*:
it writes nothing, and what the script changes in the shared state is undone.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Generator, Iterator
from enum import Enum, auto
from itertools import chain
from typing import Any

from frogzmq.errors import ConfigError
from frogzmq.integrations.accelerate.batches import first_batch
from frogzmq.integrations.accelerate.steps import Batch, Steps
from frogzmq.integrations.epochs import Epochs
from frogzmq.team.progress_bars import above_progress_bars

logger = logging.getLogger(__name__)

MAX_EPOCHS_AFTER_END = 100  # bounds a `while` loop whose own step counter will never reach its limit
COUNTER_ADVICE = (
    "Use accelerator.global_step instead of a counter, and pass a step limit to TeamAccelerator as steps=N. "
    "Keep other progress, such as the best metric, in an object passed to register_for_checkpointing()."
)


class Phase(Enum):
    """Where the script is. Only its main thread changes this."""

    BETWEEN_EPOCHS = auto()  # to IN_EPOCH or ENDED
    IN_EPOCH = auto()  # to BETWEEN_EPOCHS or ABANDONED
    ABANDONED = auto()  # a `break` or an exception has left an epoch unfinished; to ENDED
    ENDED = auto()


class Run:
    """One training run. ``epochs`` has not started yet.

    Attributes:
        epoch: The script's current epoch, or its latest one between epochs.
        is_skipping: Whether that epoch is skipped.
        is_outdated: Whether the state is from a later epoch.
        is_triggered: Whether this member has set the accelerator's trigger and seen it.
    """

    def __init__(self, steps: Steps, epochs: Epochs, loader: Any, max_steps: int | None) -> None:
        self._team = steps.team
        self._parts = steps.parts
        self._epochs = epochs
        self._loader = loader
        self._max_steps = max_steps
        self._unused: Iterator[Batch] | None = None  # an epoch of which the script only looked at a batch
        self._restore: Callable[[], None] | None = None
        self._epochs_after_end = 0
        self.steps = steps
        self.phase = Phase.BETWEEN_EPOCHS
        self.epoch = -1
        self.is_skipping = False
        self.is_outdated = False
        self.is_triggered = False

    @property
    def is_over(self) -> bool:
        """Whether the team has taken its last step."""
        return self._epochs.is_finished

    @property
    def is_main(self) -> bool:
        """Whether this member prints, logs and saves."""
        return self._team.is_leader and not self.is_outdated

    # ------------------------------------------------------------------------------------------- epochs
    def iterate(self) -> Generator[Batch, None, None]:
        """Yield the batches of the script's next epoch."""
        if self.phase == Phase.ABANDONED:
            self._end_after_break()
        batches, self._unused = self._unused or self._next_epoch(), None
        trained = self.steps.own_batches
        self.phase = Phase.IN_EPOCH
        try:
            for index, batch in enumerate(batches):
                self.steps.batch = batch
                try:
                    yield batch
                except GeneratorExit:
                    if not index and trained == self.steps.own_batches:  # as in `next(iter(loader))`
                        self._unused = chain([batch], batches)
                    elif not (self.is_skipping or self._is_epoch_end):
                        self.phase = Phase.ABANDONED
                    raise
        except (Exception, KeyboardInterrupt):
            self.leave()
            raise
        finally:
            self.steps.batch = None
            if self.phase == Phase.IN_EPOCH:
                self.phase = Phase.BETWEEN_EPOCHS

    @property
    def _is_epoch_end(self) -> bool:
        return self.steps.has_result and not self.steps.uses_diloco and self._team.is_epoch_end

    def _end_after_break(self) -> None:
        has_reached_limit = self._max_steps is not None and self.steps.completed >= self._max_steps
        if not (self.is_triggered or has_reached_limit):
            self.leave()
            raise ConfigError(
                f"TeamAccelerator: The script left epoch {self.epoch} early and then began another one, but "
                "a team uses every sample of an epoch. To stop, break out of both loops, or pass the "
                "step limit to TeamAccelerator as steps=N. For shorter epochs, give the loader a sampler "
                "such as RandomSampler(dataset, num_samples=N)."
            )
        self._finish()

    def _next_epoch(self) -> Iterator[Batch]:
        self.epoch += 1
        self._set_outdated(False)
        upcoming = self._upcoming()
        if not self.epoch and self._team.step:
            with above_progress_bars():
                self._warn_about_missed_steps()
        if self.steps.uses_diloco and not self.epoch and self._team.step and upcoming == 0:
            yield from self._placeholder_batch()  # shows which schedulers must catch up
        self.is_skipping = upcoming is None or upcoming > self.epoch
        if self.is_skipping:
            yield from self._skip_epoch()
            return
        for step in self._epochs.batches(self.epoch):
            self._parts.epoch_loss.was_loaded = False
            yield from self.steps.batches(step)
            if not self._is_epoch_end:
                self._upcoming()
        # A state from the next epoch already has the effects of the code that follows in the script.
        if self._parts.epoch_loss.was_loaded:
            self._set_outdated(self._team_is_ahead)

    def _warn_about_missed_steps(self) -> None:
        if self.is_over:
            logger.warning(
                "TeamAccelerator: The run has already ended at step %d, so this script does not train. To "
                'continue, lengthen its loop, and pass resume="always" and the new total to TeamAccelerator '
                "as epochs= or steps=.",
                self._team.step,
            )
        else:
            logger.warning(
                "TeamAccelerator: The team has already taken %d steps, which the script's variables do not "
                "reflect. %s An EMA of the weights, or anything else that changes during training outside "
                "the trained model, also needs register_for_checkpointing(). Otherwise it restarts from "
                "its initial values on this member.",
                self._team.step,
                COUNTER_ADVICE,
            )

    def _upcoming(self) -> int | None:
        self.steps.has_result = False
        upcoming = self._epochs.upcoming()
        if self._team.is_paused:  # the rest of the script would treat the model as finished
            self.phase = Phase.ENDED
            raise SystemExit(0)
        return upcoming

    @property
    def _team_is_ahead(self) -> bool:
        if not self.is_over:
            return self._team.epoch > self.epoch
        last = self._team.epoch - 1 if self.steps.uses_diloco else self._parts.epoch_loss.epoch
        return last > self.epoch

    def _skip_epoch(self) -> Iterator[Batch]:
        is_ahead = self._team_is_ahead
        if not is_ahead:
            self._epochs_after_end += 1
        if self._epochs_after_end > MAX_EPOCHS_AFTER_END:
            raise ConfigError(
                f"TeamAccelerator: The run ended at step {self._team.step}, but the script keeps starting "
                f"epochs. {COUNTER_ADVICE}"
            )
        self._set_outdated(is_ahead)
        yield from self._placeholder_batch()

    def _placeholder_batch(self) -> Iterator[Batch]:
        restore = self._parts.protect()
        try:
            yield Batch(first_batch(self._loader))
        finally:
            restore()

    def _set_outdated(self, is_outdated: bool) -> None:
        self.is_outdated = is_outdated
        if self._restore is not None:
            self._restore()
            self._restore = None
        if is_outdated and not self.steps.uses_diloco:  # with DiLoCo, these objects are not shared
            self._restore = self._parts.protect()
            self._parts.reset_registered()

    # ------------------------------------------------------------------------------------------- ending
    def finish_after_break(self) -> None:
        """End the run if the script has left an epoch early, which means that it trains no more."""
        if self.phase == Phase.ABANDONED:
            self._finish()

    def end(self) -> None:
        """End the run on all members, because the script has left its epoch loop."""
        if self.is_outdated and not self.is_over:
            epoch = self._team.epoch
            self.leave()
            raise ConfigError(
                f"TeamAccelerator: The script stopped training after epoch {self.epoch}, but the team is "
                f"already in epoch {epoch}, so this member left it. Use the same number of epochs on all "
                f"members. {COUNTER_ADVICE}"
            )
        if self.phase != Phase.ENDED:
            self._finish()
        self.phase = Phase.ENDED

    def end_at_exit(self, has_failed: bool) -> None:
        """End the run or only leave it, because the script exits without ``end_training``."""
        # Within an epoch, a `break` looks like `sys.exit(1)`, which must not stop the others.
        is_between_epochs = self.phase == Phase.BETWEEN_EPOCHS and self._unused is None
        if (is_between_epochs or self.is_triggered) and not has_failed:
            self.end()
        else:
            self.leave()

    def _finish(self) -> None:
        self._unused = None
        self._set_outdated(False)
        self.steps.has_result = False
        if self.epoch >= 0:
            self._team.stop()
            self._epochs.finish()
        self.phase = Phase.BETWEEN_EPOCHS

    def leave(self) -> None:
        """Let the other members continue without this one."""
        self.phase = Phase.ENDED
        self._unused = None
        self._set_outdated(False)
        self._team.leave()
