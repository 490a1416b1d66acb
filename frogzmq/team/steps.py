"""A member whose steps are means of gradients, as DDP's are.

A step is one turn of the user's loop, and has its outcome when ``backward()`` returns. A step that the team
has made already is a turn like any other, with a token batch and the team's gradients: so clipping,
schedulers and scalers do here what they did there, without being known.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Generator, Iterator
from statistics import median_high
from typing import Any

from torch.nn.modules.batchnorm import _BatchNorm

from frogzmq.client.progress import progress
from frogzmq.errors import ConfigError, FrogError, Mismatch
from frogzmq.team import schedule
from frogzmq.team.data import Batch, IndexedSource, StreamSource
from frogzmq.team.gradients import Exchanged, Replica, RoundedGradients, StepExchange, strays
from frogzmq.team.member import Crew, TeamMember, TeamSettings
from frogzmq.team.schedule import Spans, count
from frogzmq.team.state.content import Content
from frogzmq.team.state.shared import SharedState
from frogzmq.wire.team import UNBOUNDED_END, Position

TIMED_STEPS = 3  # a speed is the median of so many: one slow step moves no share, two do
PROBE_STEPS = 10  # how often members compare a few numbers of their parameters
# new shares are told no more often, and from this part of the batch on
SHARES_S = 30.0
SHARES_MOVED = 0.1


class GradientSteps(TeamMember):
    """``bits``: gradients travel rounded to so many; None: as they are."""

    def __init__(
        self,
        state: SharedState,
        source: IndexedSource | StreamSource,
        batch: int,
        epochs: int,
        steps: int | None,
        settings: TeamSettings,
        bits: int | None,
    ) -> None:
        plan = f"batch={batch}, epochs={epochs}, steps={steps}" + (f", bits={bits}" if bits else "")
        super().__init__(state, source.about, plan, settings)
        self._shared = state
        self.source = source
        self._batch = batch
        self._epochs = epochs
        self._steps = steps
        self._least = min(batch, 1 + any(isinstance(layer, _BatchNorm) for layer in state.model.modules()))
        self._rounding = RoundedGradients(bits) if bits else None
        self.counted: dict[str, Spans] = {}
        self.syncs = True
        self._exchange: StepExchange | None = None
        self._given: list[Spans] = []
        self._open = False  # the turn waits for its backward pass
        self._speeds: deque[float] = deque(maxlen=TIMED_STEPS)
        self._turn_at = 0.0
        self._told: tuple[dict[str, int], float] = {}, 0.0  # shares, and when to tell them next

    def run(self) -> Generator[Any, None, None]:
        self._enter()
        self._replica = Replica(self._shared.model, self._on_gradient, self._on_backward_end)
        with self._taking_part():
            for parameter in self._shared.optimized()[-1:]:
                self._replica.refuse_leftovers(parameter)
            while self._prepare():
                self._turn_at = time.monotonic()
                batch = self.source.load((self.position.epoch, self.loaded), self._forecast())
                self._open = True
                yield batch
                if self._open:
                    raise ConfigError(
                        f"Step {self.began.step} had no backward() call outside no_sync(), but a Team needs "
                        "one for each batch. To accumulate gradients, use a larger global_batch_size and "
                        "split each batch into micro-batches under team.no_sync()."
                    )

    def _exit(self, clean: bool, why: str) -> None:
        self._replica.close()
        super()._exit(clean, why)
        self.source.close()

    @property
    def finished(self) -> int:
        return self.began.step

    @property
    def epoch(self) -> int:
        return self.began.epoch

    @property
    def epoch_ends(self) -> bool:
        return self.position.epoch > self.began.epoch

    @property
    def loaded(self) -> Spans:
        """This turn's batch. Batch norm takes no single sample, which a death may leave: it comes twice."""
        return self.held if count(self.held) >= self._least else self.held * self._least

    @property
    def _over(self) -> bool:
        return self.position.epoch >= self._epochs or self.position.step >= (self._steps or UNBOUNDED_END)

    @property
    def _done(self) -> float:
        """Which part of the training; 0 where a stream's length would have to be known."""
        position = self.position
        length = self.source.length
        epochs = position.epoch + position.pool[-1][0] / length if length else 0.0
        return max(epochs / self._epochs, position.step / self._steps if self._steps else 0.0)

    # ----------------------------------------------------------------------- between two turns
    def _prepare(self) -> bool:
        """Find out what the next turn is; False: the training is over."""
        self.held = []
        self.counted = {}
        self._shared.extend_schedules()
        if not self._settle():
            return False
        self._replica.refresh()
        self.held = self._deal() or schedule.first(self._pool(self.position), self._least)
        return True

    def _samples(self, position: Position) -> int:
        """How many the epoch has, as far as that matters to the next step."""
        return self.source.samples(position, position.pool[-1][0] + self._batch + self._least)

    def _pool(self, position: Position) -> Spans:
        pool = schedule.without(position.pool, [(self._samples(position), UNBOUNDED_END)])
        if not pool:
            raise ConfigError(
                f"The dataset has no sample at position {position.pool[0][0]} in epoch {position.epoch}. It "
                "must not be empty, and it must yield the same samples on every machine."
            )
        return pool

    def _deal(self) -> Spans:
        """Share out the step; what counts of this member."""
        crew = self._crew
        if crew is None:
            self._exchange = None
            self.shares = {}
            self.leads = False
            return []
        self._given = schedule.assign(
            self._pool(self.position), self._batch, crew.weights, self._least, crew.held
        )
        samples = [count(spans) for spans in self._given]
        self._exchange = StepExchange(self._replica, crew.group, samples, self._rounding)
        self.shares = dict(zip(map(str, crew.view.mates), samples, strict=True))
        self.leads = crew.group.rank == 0
        return self._given[crew.group.rank]

    def _forecast(self) -> Iterator[Batch]:
        """This member's batches after the present one, if the team stays as it is."""
        crew = self._crew
        position = self.position
        given = self._given
        batch = position.epoch, self.held
        for position in [outcome.position for outcome in self._replay]:
            yield position.epoch, schedule.first(self._pool(position), self._least)
        while True:
            if crew is not None:
                position = schedule.advance(position, crew.view.id, given, self._samples(position))
                pool = self._pool(position)
                given = schedule.assign(pool, self._batch, crew.weights, self._least)
                batch = position.epoch, given[crew.group.rank] or schedule.first(pool, self._least)
            yield batch

    # --------------------------------------------------------------------------- in backward()
    def _on_gradient(self, name: str) -> None:
        if not self._open:
            raise ConfigError(
                f"backward() was called a second time in step {self.began.step}. Sum the losses and call it "
                "once, or run all calls but the last under `with team.no_sync():`."
            )
        if self.syncs and self._exchange is not None:
            self._exchange.ready(name)

    def _on_backward_end(self) -> None:
        if not self.syncs:
            return
        if self._exchange is not None:
            self._replica.synchronize()
            self._speeds.append(count(self.held) / max(time.monotonic() - self._turn_at, 1e-6))
        self._stuck_at = time.monotonic() + self._settings.timeout_s
        while not self._replay and self._fetched is None and not self._average():
            self._regroup()
            self._deal()
        if self._replay:
            self._commit(self._replay.popleft())
        elif self._fetched is not None:  # the team is far ahead: whatever this turn does is written over
            self._donor.changes(None)
        self._open = False
        self._exchange = None

    def _average(self) -> bool:
        """Try to end the step in the present view."""
        crew = self._crew
        began = time.monotonic()
        assert crew is not None
        assert self._exchange is not None
        after = schedule.advance(self.position, crew.view.id, self._given, self._samples(self.position))
        probe = self._replica.probe() if after.step % PROBE_STEPS == 0 else []
        check = int(after.lineage[:10], 16) + after.epoch
        try:
            exchanged = self._exchange.finish([self._speed, check, *probe])
        except FrogError as error:
            self._survive(error)
            return False
        if (exchanged.reports[:, 1] != check).any():
            raise Mismatch(
                f"The members' datasets have different lengths in epoch {self.began.epoch}. Use the same "
                "dataset on all members."
            )
        self._exchange_s = time.monotonic() - began
        self._conclude(crew, after, exchanged)
        return True

    def _conclude(self, crew: Crew, after: Position, exchanged: Exchanged) -> None:
        mates = crew.view.mates
        reports = exchanged.reports
        counted = {mate.beat.id: spans for mate, spans in zip(mates, self._given, strict=True)}
        value = {"gradients": exchanged.gradients, "buffers": exchanged.buffers, "counted": counted}
        self._commit(Content(after, value))
        crew.weights = schedule.reweigh(self._batch, crew.weights, reports[:, 0].tolist(), self._least)
        crew.held = []
        self._tell_shares(crew)
        progress.record_step(self._session.steps, self._session.job, after.step, self._done)
        astray = strays(reports[:, 2:]) if reports.shape[1] > 2 else []
        for rank in astray:
            self._session.tell(
                f"The parameters of {mates[rank]} differ from the team's at step {after.step}, so it will "
                "fetch the team's state. If this happens again, pass every object that changes during "
                "training to Team(), and use team.step instead of your own step counter."
            )
        if crew.group.rank in astray:
            self._donor.changes(None)
            self._move(
                after.model_copy(update={"lineage": schedule.name_of(after.lineage, self._session.id)}),
                size=0,
            )
        if astray:
            self._leave_view()

    def _commit(self, outcome: Content) -> None:
        gradients, buffers, self.counted = (outcome.value[key] for key in ("gradients", "buffers", "counted"))
        self._donor.changes(outcome, sum(each.nbytes for each in (*gradients.values(), *buffers.values())))
        self._move(
            outcome.position,
            last_view=outcome.position.views[-1][0],
            size=len(self.counted),
            held=[],
            share=count(self.counted.get(self._session.id, [])),
            speed=self._speed,
        )
        self._replica.take(gradients, buffers)
        self._trouble = ""

    @property
    def _speed(self) -> float:
        return median_high(self._speeds) if self._speeds else 0.0

    def _tell_shares(self, crew: Crew) -> None:
        (told, not_before), now = self._told, time.monotonic()
        new = told.keys() != self.shares.keys()
        if new or now >= not_before:
            shares = dict(
                zip(self.shares, schedule.shares(self._batch, crew.weights, self._least), strict=True)
            )
            if new or any(abs(shares[name] - told[name]) >= SHARES_MOVED * self._batch for name in shares):
                self._told = shares, now + SHARES_S / (10 if new else 1)  # first steps are slow
                listed = ", ".join(f"{share} on {name}" for name, share in shares.items())
                self._session.tell(f"Local batch sizes from step {self.position.step}: {listed}.")
