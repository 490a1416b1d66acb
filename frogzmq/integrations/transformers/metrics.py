"""Makes the numbers that a Trainer collects in each step global: the loss, token counts and TRL's metrics."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from transformers import TrainerState

from frogzmq.fabric.client.progress import progress as monitored
from frogzmq.fabric.wire.team import MetricTotal, MetricTotals, Reduction
from frogzmq.integrations.attributes import replaced
from frogzmq.integrations.names import FLOS, INPUT_TOKENS, INTERNAL_METRICS, TIMING_SUFFIXES, TRL_TOKENS
from frogzmq.integrations.transformers.checks import HAS_INITIAL_STEP
from frogzmq.integrations.transformers.progress import TrainerProgress
from frogzmq.team.batches import MicroBatches
from frogzmq.team.team import Team
from frogzmq.team.totals import mean_of

# The endings of TRL's names for the minimum or maximum of a batch.
_MINIMA = ("min_reward", "/min_length", "/low_min", "/min")
_MAXIMA = ("max_reward", "/max_length", "/high_max", "/max")


def trl_metrics(trainer: Any, mode: str) -> dict[str, list[float]] | None:
    """Return the values that a TRL trainer has collected for its next log entry, or None for another."""
    metrics = getattr(trainer, "_metrics", None)
    return metrics.get(mode) if isinstance(metrics, dict) else None


def trl_mean(values: list[float], weight: float | None = None) -> MetricTotal:
    """Average the values of batches, skipping NaN as TRL does. The default weight is their number."""
    valid = [float(value) for value in values if not math.isnan(value)]
    if not valid:
        return mean_of(math.nan, 0)
    return mean_of(sum(valid) / len(valid), len(valid) if weight is None else weight)


def evaluation_scores(results: Mapping[str, Any]) -> dict[str, float]:
    """Return an evaluation's numbers without its timings. Losses come first, in case there are too many."""
    return {
        name: float(results[name])
        for name in sorted(results, key=lambda name: not name.endswith("_loss"))
        if isinstance(results[name], int | float) and not name.endswith(TIMING_SUFFIXES)
    }


def report_best_model(trainer: Any) -> None:
    """Report the evaluation of the model that ``load_best_model_at_end`` loads, if there is one."""
    args, state = trainer.args, trainer.state
    if not args.load_best_model_at_end or state.best_global_step is None:
        return
    entries = [entry for entry in state.log_history if entry.get("step") == state.best_global_step]
    results = {name: value for entry in entries for name, value in entry.items() if name.startswith("eval_")}
    metric = "eval_" + args.metric_for_best_model.removeprefix("eval_")
    scores = evaluation_scores(results) | {metric: state.best_metric}
    monitored.record_best(
        state.best_global_step, scores, metric, greater_is_better=bool(args.greater_is_better)
    )


def _preference_token_counts(inputs: Any) -> dict[str, float]:
    """Return the weights of DPO's metrics that are means over tokens, although its loss is one over pairs."""
    mask = inputs.get("completion_mask") if isinstance(inputs, Mapping) else None
    if mask is None or len(mask) % 2 or "labels" in inputs:
        return {}
    chosen, rejected = (float(half.sum()) for half in mask[..., 1:].chunk(2))
    return {
        "entropy": chosen + rejected,
        "mean_token_accuracy": chosen,
        "logits/chosen": chosen,
        "logits/rejected": rejected,
    }


class StepMetrics:
    """Passes each micro-batch's numbers to the team, and gives the trainer their global values."""

    def __init__(self, trainer: Any, team: Team, progress: TrainerProgress) -> None:
        self._trainer = trainer
        self._team = team
        self._progress = progress
        self._trl = trl_metrics(trainer, "train")
        self._totals: dict[str, float] = {}
        self._weights: dict[str, float] = {}  # of the metrics that are not weighted like the loss
        self._samples = 0
        self._tokens_seen = 0  # before the micro-batch

    def start_micro_batch(self, step: MicroBatches, index: int, inputs: Any) -> None:
        """Count the inputs now, because ``compute_loss`` may change them."""
        trainer = self._trainer
        self._log = step.loop.log
        self._samples = step.sizes[index]
        self._is_whole = step.is_whole
        self._tokens_seen = trainer.state.num_input_tokens_seen
        self._weights = {} if step.is_whole else _preference_token_counts(inputs)
        self._totals = {FLOS: float(trainer.floating_point_ops(inputs))}
        if trainer.args.include_num_input_tokens_seen != "no":
            with replaced(trainer, state=TrainerState()):  # another member may be copying the real one
                trainer._track_num_input_tokens(inputs)
                self._totals[INPUT_TOKENS] = trainer.state.num_input_tokens_seen
        if self._trl is not None:
            self._trl.clear()
            trainer._total_train_tokens = 0

    def log_micro_batch(self, weight: float, known: MetricTotals | None = None) -> None:
        """Pass the values to the team. Call this before the exchange, so that they travel with this step.

        TRL logs the mean over batches, so a whole batch has a ``weight`` of 1. A part of a batch has that of
        its loss. ``known`` has the metrics that the caller has summarized.
        """
        collected = {name: values for name, values in (self._trl or {}).items() if values}
        collected.pop("loss", None)  # the team reserves this name
        if "num_tokens" in collected:
            self._totals[TRL_TOKENS] = collected.pop("num_tokens")[-1]
        state = self._trainer.state
        if added := state.num_input_tokens_seen - self._tokens_seen:  # a trainer that generates counts there
            state.num_input_tokens_seen = self._tokens_seen
            self._totals[TRL_TOKENS] = self._totals[INPUT_TOKENS] = self._totals.get(INPUT_TOKENS, 0) + added
        per_sample = {name: total / self._samples for name, total in self._totals.items()}
        names = sorted(collected, key=len)  # so that monitors show those such as "reward" first
        summaries = {name: self._summarize(name, collected[name], weight) for name in names}
        self._log({**per_sample, **summaries, **(known or {})})

    def _summarize(self, name: str, values: list[float], weight: float) -> MetricTotal:
        valid = [float(value) for value in values if not math.isnan(value)]
        if valid and not self._is_whole:
            if name.endswith(_MINIMA):
                return MetricTotal(min(valid), 1, Reduction.MIN)
            if name.endswith(_MAXIMA):
                return MetricTotal(max(valid), 1, Reduction.MAX)
        return trl_mean(valid, self._weights.get(name, weight))

    def end_step(self, steps: int, samples: int) -> None:
        """Add the team's latest means, which stand for this many steps and samples."""
        trainer = self._trainer
        counters = self._progress.counters
        means = self._team.metrics
        trainer.state.total_flos += float(round(means.get(FLOS, 0.0) * samples))
        trainer.state.num_input_tokens_seen += round(means.get(INPUT_TOKENS, 0.0) * samples)
        counters.tokens += round(means.get(TRL_TOKENS, 0.0) * samples)
        # A member that has only been idle knows TRL's metrics only from the team.
        names = means.keys() & {"loss"} if self._trl is None else means.keys() - INTERNAL_METRICS
        for name in sorted(names):
            if math.isfinite(means[name]):
                counters.add_to_window(name, means[name], steps)
            elif name.endswith("_terminated_length"):  # TRL's value if all completions were truncated
                counters.add_to_window(name, 0.0, steps)
        if math.isfinite(means.get("loss", math.nan)):
            counters.loss_sum += means["loss"] * steps
            counters.loss_steps += steps

    def prepare_log(self) -> None:
        """Put the means since the last log entry where the trainer reads them, and start a new window."""
        trainer = self._trainer
        counters = self._progress.counters
        means = counters.window_means()
        # Trainer divides the summed loss by the steps since the last entry, and logs nothing without steps.
        if trainer.control.should_log and means:
            trainer._globalstep_last_logged = trainer.state.global_step - 1
            trainer._tr_loss.fill_(means.get("loss", math.nan))
            self._set_trl_metrics(means)
            counters.window = {}
        else:
            trainer._globalstep_last_logged = trainer.state.global_step
            trainer._tr_loss.zero_()
            self._set_trl_metrics({})

    def _set_trl_metrics(self, means: dict[str, float]) -> None:
        if self._trl is None:
            return
        tokens = self._trainer._total_train_tokens = self._progress.counters.tokens
        self._trl.clear()
        self._trl |= {name: [mean] for name, mean in means.items() if name != "loss"}
        if means and tokens:
            self._trl["num_tokens"] = [tokens]

    def prepare_summary(self) -> None:
        """Make ``train_loss`` the mean over the whole run. The speeds stay those of this process's steps."""
        trainer = self._trainer
        counters = self._progress.counters
        first_step = trainer._initial_global_step if HAS_INITIAL_STEP else 0
        divisor = max(trainer.state.global_step - first_step, 0.001)  # as in Trainer
        trainer._total_loss_scalar = counters.loss_sum / max(counters.loss_steps, 1) * divisor
        trainer._tr_loss.zero_()
        self._set_trl_metrics(counters.window_means())  # TRL adds the steps since its last entry
