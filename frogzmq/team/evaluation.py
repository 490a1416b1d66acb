"""Evaluates a model on a dataset, either alone or divided among the members of a view."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

from frogzmq.base.types import Descriptor, OpKind, ReduceOp
from frogzmq.errors import ConfigError, Mismatch
from frogzmq.fabric.client.group import GroupHandle
from frogzmq.fabric.wire.limits import JSON_BYTES
from frogzmq.fabric.wire.team import EvaluationReport, MetricTotals
from frogzmq.team import schedule
from frogzmq.team.gather import ReportGatherer
from frogzmq.team.metrics import as_weight, weigh
from frogzmq.team.protocol import events
from frogzmq.team.schedule import Spans
from frogzmq.team.totals import add_totals, reduce_totals

logger = logging.getLogger(__name__)

MAX_RESULT_BYTES = JSON_BYTES // 4  # of an undivided evaluation, whose JSON is escaped once more
UNNAMED = ""  # the name of the metric if the user's function returns a single number
_RESERVED_OPTIONS = ("batch_sampler", "sampler", "shuffle", "drop_last", "in_order")
BARRIER = Descriptor(OpKind.BARRIER, ReduceOp.NONE, "uint8", (0,))

Notify = Callable[[events.Event], None]


class Part(NamedTuple):
    """The samples that the member ``rank`` has evaluated, and what it has reported about them."""

    rank: int
    spans: Spans
    summary: Any


def modules_of(parts: Iterable[Any]) -> list[nn.Module]:
    """Return the modules among a team's parts, and those that a part such as a moving average holds."""
    found: list[object] = []
    for part in parts:
        found += [part] if isinstance(part, nn.Module) else getattr(part, "__dict__", {}).values()
    return [module for module in found if isinstance(module, nn.Module)]


@contextmanager
def _evaluation_mode(roots: list[nn.Module]) -> Iterator[None]:
    modes = [(module, module.training) for root in roots for module in root.modules()]
    try:
        for root in roots:
            root.eval()
        with torch.no_grad():
            yield
    finally:
        for module, training in modes:  # parents come before their children
            if module.training != training:
                module.train(training)


class Evaluation:
    """One call of ``Team.evaluate``. It keeps its partial results if the view changes."""

    call = "team.evaluate()"

    def __init__(
        self,
        modules: list[nn.Module],
        dataset: Any,
        function: Callable[[Any], Any],
        batch_size: int,
        options: dict[str, Any],
    ) -> None:
        call = self.call
        is_indexed = hasattr(dataset, "__getitem__") and hasattr(dataset, "__len__")
        if not is_indexed or isinstance(dataset, IterableDataset) or not len(dataset):
            raise ConfigError(
                f"{call} needs a non-empty dataset with __getitem__ and __len__, but got a "
                f"{type(dataset).__name__}. Pass the dataset itself, and any DataLoader options as keywords."
            )
        if not callable(function):
            raise ConfigError(f"{call}: The second argument must be a function that evaluates one batch.")
        if not isinstance(batch_size, int) or batch_size < 1:
            raise ConfigError(f"{call}: batch_size={batch_size!r} is not allowed. It must be at least 1.")
        for name in options.keys() & _RESERVED_OPTIONS:
            raise ConfigError(f"{call} does not accept {name}, because it uses every sample exactly once.")
        self._modules = modules
        self._dataset = dataset
        self._function = function
        self._batch_size = batch_size
        self._options = options
        self._samples: Spans = [(0, len(dataset))]
        self._parts: list[tuple[Spans, MetricTotals | str]] = []

    def run_alone(self) -> dict[str, Any]:
        return self._combine([Part(0, self._samples, self._evaluate(self._samples, lambda _: None))], None)

    def run_shared(self, group: GroupHandle, speed: float, notify: Notify) -> dict[str, Any]:
        """Gather what all members have, and divide the missing samples among them, until none are left."""
        gatherer = self._meet(group)
        while True:
            reports = self._gather(gatherer, speed)
            missing = self._samples
            accepted = []
            for rank, report in enumerate(reports):
                for spans, summary in report.parts:
                    if not schedule.without(spans, missing):
                        missing = schedule.without(missing, spans)
                        accepted.append(Part(rank, spans, summary))
                    elif rank == group.rank:
                        # This part overlaps one that another member computed in another view.
                        self._parts = [own for own in self._parts if own[0] != spans]
            if not missing:
                return self._combine(accepted, group if group.size > 1 else None)
            speeds = [schedule.Pace(report.speed) for report in reports]
            share = schedule.assign(missing, schedule.count(missing), speeds, 0)[group.rank]
            if share:
                self._parts = [*self._parts, (share, self._evaluate(share, notify))]

    def _meet(self, group: GroupHandle) -> ReportGatherer:
        if group.size > 1:
            # No step begins with a barrier, so a member that trains instead of evaluating causes a Mismatch.
            group.post(BARRIER, None, []).wait()
        return ReportGatherer(group)

    def _gather(self, gatherer: ReportGatherer, speed: float) -> list[EvaluationReport]:
        reports = gatherer.gather(
            EvaluationReport(call=self.call, samples=len(self._dataset), speed=speed, parts=self._parts)
        )
        for call in {report.call for report in reports} - {self.call}:
            raise Mismatch(
                f"This member has called {self.call}, but another one {call}. Make the same calls on all "
                "members, not only on the leader."
            )
        if any(report.samples != len(self._dataset) for report in reports):
            sizes = ", ".join(str(report.samples) for report in reports)
            raise Mismatch(f"The members' evaluation datasets have {sizes} samples. Use the same one on all.")
        return reports

    def _evaluate(self, spans: Spans, notify: Notify) -> MetricTotals | str:
        notify(events.BusyChanged(True))
        with _evaluation_mode(self._modules):
            summary = self._summarize(spans, notify)
        notify(events.BusyChanged(False))
        return summary

    def _outputs(self, spans: Spans, notify: Notify) -> Iterator[tuple[Any, int]]:
        """Yield what the function returns for each batch, and the size of that batch."""
        batches = [schedule.positions(part) for part in schedule.split(spans, self._batch_size)]
        loader = iter(DataLoader(self._dataset, batch_sampler=batches, **self._options))
        for indices in batches:
            notify(events.LoadingChanged(True))
            batch = next(loader)
            notify(events.LoadingChanged(False))
            yield self._function(batch), len(indices)

    def _summarize(self, spans: Spans, notify: Notify) -> MetricTotals | str:
        """Evaluate ``spans``, and return what to report to the other members."""
        return add_totals(_totals_of(*output) for output in self._outputs(spans, notify))

    def _combine(self, parts: list[Part], group: GroupHandle | None) -> dict[str, Any]:
        """Return the result of parts that cover the dataset. ``group`` is None if this member is alone."""
        return reduce_totals(part.summary for part in parts)


class UndividedEvaluation(Evaluation):
    """An evaluation that only the fastest member runs, so that its metrics may be lists or any other JSON."""

    def __init__(self, modules: list[nn.Module], function: Callable[[], dict[str, Any]]) -> None:
        super().__init__(modules, range(1), lambda _: function(), 1, {})
        self._metrics: dict[str, Any] = {}  # if this member has computed them

    def decode(self, result: dict[str, Any]) -> dict[str, Any]:
        """Return the metrics. An object such as a plot is a string, except on the member that made it."""
        shared: dict[str, Any] = json.loads(result[UNNAMED])
        return shared | {name: own for name, own in self._metrics.items() if shared.get(name) == str(own)}

    def _combine(self, parts: list[Part], group: GroupHandle | None) -> dict[str, Any]:
        return {UNNAMED: parts[0].summary}

    def _summarize(self, spans: Spans, notify: Notify) -> str:
        self._metrics = self._function(None)
        metrics = {name: _as_json(value) for name, value in self._metrics.items()}
        while len(encoded := json.dumps(metrics)) > MAX_RESULT_BYTES:
            largest = max(metrics, key=lambda name: len(json.dumps(metrics[name])))
            logger.warning(
                "The metric %s is too large to share, and is left out. Write it to a file.", largest
            )
            del metrics[largest]
        return encoded


def _as_json(value: Any) -> Any:
    if hasattr(value, "tolist"):  # an array, a tensor or one of their numbers
        value = value.tolist()
    if isinstance(value, Mapping):
        return {str(key): _as_json(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_as_json(item) for item in value]
    return value if isinstance(value, int | float | None) else str(value)


def _totals_of(returned: Any, samples: int) -> MetricTotals:
    weight: float = samples
    if isinstance(returned, tuple) and len(returned) == 2:
        returned, weight = returned[0], as_weight(returned[1], "evaluate(): The weight")
    return weigh(returned if isinstance(returned, Mapping) else {UNNAMED: returned}, weight, "evaluate()")
