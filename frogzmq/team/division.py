"""How a loop lets its steps be divided among the members, and the checks of the arguments that say so."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from frogzmq.base.text import plural
from frogzmq.errors import ConfigError
from frogzmq.team.data.orders import Indices


@dataclass(frozen=True, eq=False)
class Division:
    """What ``whole_batches`` means in detail. The integrations pass this in place of a bool.

    Attributes:
        whole: Whether to keep micro-batches whole. Members with other micro-batches are then refused.
        allows_idle: Whether the loop can take a step that has no micro-batch.
        announces_idle: Whether the loop gets None before the exchange of such a step. A framework's hooks can
            then change which parameters are trained, as they do on the other members.
        finishes_undone_steps: Whether the script runs on after the backward pass of a step that is undone.
        costs: The cost of each sample by dataset index, such as its number of tokens.
        idle_advice: Logged once if a step has fewer whole micro-batches than there are members.
        weighted_backward: How the script passes the weight of a loss.
        small_step_advice: The same for a step that is split and has too few samples. It follows "because".
        estimates_speedup: Whether time is proportional to the work, as the estimate of the speedup assumes.
        may_shrink: Whether smaller micro-batches give the same gradient.
        smaller_batches: How the user gets smaller micro-batches in a step of the same size.
    """

    whole: bool = False
    allows_idle: bool = False
    announces_idle: bool = False
    finishes_undone_steps: bool = True
    costs: Indices | None = None
    idle_advice: str = (
        "whole_batches=False uses all members. That is exact if the samples of a batch do not affect each "
        "other. Otherwise, give each step more micro-batches."
    )
    weighted_backward: str = "team.backward(loss, weight=len(x))"
    small_step_advice: str = ""
    estimates_speedup: bool = True
    may_shrink: bool = False
    smaller_batches: str = "Pass a smaller micro_batch_size to team.batches()"

    @property
    def weight_advice(self) -> str:
        """Return why the batches of an unknown loss stay whole, and how to split them."""
        return (
            "Batches stay whole because the team does not know how this loss recombines. If it is a mean "
            "over samples that do not affect each other, plus any penalty on the weights, "
            f"{self.weighted_backward} splits them exactly. For a mean over tokens or a mask, the weight is "
            "their count."
        )

    def explain_accumulation(self, size: int) -> str:
        return (
            f"A step's loss is the mean over its micro-batches of {plural(size, 'sample')}, as in a loop "
            f"that accumulates them without a team. {self.weight_advice}"
        )


def as_division(whole_batches: Any, has_micro_batches: bool) -> Division:
    """Interpret the argument of ``Team.batches``."""
    if isinstance(whole_batches, Division):
        return whole_batches
    if not isinstance(whole_batches, bool):
        raise ConfigError(f"batches(): whole_batches={whole_batches!r} is not allowed. Pass True or False.")
    return Division(whole_batches, allows_idle=whole_batches and has_micro_batches)


@dataclass(frozen=True)
class BatchSizes:
    """The arguments of ``Team.batches`` that define the size of a step. None stands for an omitted one."""

    global_batch_size: int | None
    micro_batch_size: int | None
    accumulation_steps: int | None

    def check(self, division: Division, has_batch_sampler: bool) -> None:
        """Raise ``ConfigError`` unless the arguments fit together."""
        given = {name: value for name, value in vars(self).items() if value is not None}
        for name, value in given.items():
            check_integer(name, value, 1)
        problem = _sampler_problem(given, division) if has_batch_sampler else _size_problem(given, division)
        if problem:
            raise ConfigError(f"batches(): {problem}")


def check_integer(name: str, value: Any, minimum: int) -> None:
    if not isinstance(value, int) or value < minimum:
        raise ConfigError(
            f"batches(): {name}={value!r} is not allowed. It must be an integer of at least {minimum}."
        )


def _sampler_problem(given: dict[str, int], division: Division) -> str:
    if not division.whole:
        return "batch_sampler needs whole_batches=True, because the team would otherwise split its batches."
    for name in given.keys() - {"accumulation_steps"}:
        return (
            f"{name} is not allowed with batch_sampler, which defines the micro-batches. Pass the number of "
            "micro-batches per step as accumulation_steps."
        )
    return ""


def _size_problem(given: dict[str, int], division: Division) -> str:
    if "accumulation_steps" in given:
        return (
            "accumulation_steps needs a batch_sampler. Pass global_batch_size and micro_batch_size instead."
        )
    size = given.get("global_batch_size")
    if size is None:
        return "global_batch_size is missing. Pass the number of samples per step across all members."
    if division.whole and size % given.get("micro_batch_size", size):
        return (
            f"With whole_batches=True, global_batch_size={size} must be a multiple of "
            f"micro_batch_size={given['micro_batch_size']}."
        )
    return ""
