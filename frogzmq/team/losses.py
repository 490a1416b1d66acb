"""Reads from a loss's autograd nodes how to recombine it when its batch is split.

A mean is the sum of its terms over a denominator, so the members' means must be weighted by their
denominators. Those of ``nll_loss`` depend on the labels, and stay on the device until the pass has ended.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Set
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import BackwardCFunction

from frogzmq.base.advice import option
from frogzmq.errors import ConfigError
from frogzmq.fabric.wire.team import Weighting

_MEAN, _SUM = 1, 2  # the values of torch's ``Reduction``
_SCALING = {"MulBackward0", "MulBackward1", "DivBackward0", "DivBackward1"}
_LINEAR = {
    f"{name}Backward0" for name in ("Add", "Sub", "Neg", "ToCopy", "Clone", "View", "Squeeze", "Sum", "Mean")
}
_ERRORS = {
    "AbsBackward0",
    "PowBackward0",
    "SubBackward0",
}  # the terms of ``l1_loss``, ``kl_div`` and the like
_MASKING = {"MulBackward0", "MaskedFillBackward0"}


@dataclass(frozen=True, eq=False)
class Term:
    """A part of a loss. With the defaults, it is assumed to be a mean over the samples.

    Attributes:
        size: The number of values that it is the mean of, including masked ones. None if unknown.
        denominator: What their sum is divided by, if that need not be ``size``.
        is_opaque: Whether compiled or custom code hides its nodes.
    """

    size: int | None = None
    denominator: Tensor | None = None
    class_weights: Tensor | None = None
    is_sum: bool = False
    is_opaque: bool = False

    def weight(self) -> Tensor | float:
        """Return the term's weight, which is at most ``size``, so that float16 gradients do not overflow."""
        if self.denominator is None:
            return self.size or 0
        weight = self.denominator.to(torch.promote_types(self.denominator.dtype, torch.float32))
        return weight if self.class_weights is None else weight / self.class_weights.max()


def _kind(node: Any) -> str:
    return type(node).__name__


def _inputs(node: Any) -> list[tuple[Any, torch.Size]]:
    """Return the nodes that computed a node's inputs, and the shapes of those."""
    edges = [(child, index) for child, index in node.next_functions if child is not None]
    return [(child, torch.Size(child._input_metadata[index].shape)) for child, index in edges]


def _is_unreduced_loss(node: Any) -> bool:
    while _kind(node) == "ViewBackward0":
        node = node.next_functions[0][0]
    return getattr(node, "_saved_reduction", None) == 0


def _is_python_number(operand: Tensor) -> bool:
    """Autograd saves a number as a 64-bit tensor that, unlike others, does not promote a smaller dtype."""
    smaller = torch.zeros((), dtype=torch.half if operand.is_floating_point() else torch.int8, device="cpu")
    return operand.itemsize == 8 and torch.result_type(operand, smaller) == smaller.dtype


def _masked_mean(division: Any) -> Term | None:
    """Recognize ``(losses * mask).sum() / mask.sum()``, which label smoothing computes too."""
    total, divisor = (child for child, _ in division.next_functions)
    if divisor is not None or _kind(total) != "SumBackward0" or _is_python_number(division._saved_other):
        return None
    ((values, shape),) = _inputs(total)
    has_losses = any(_is_unreduced_loss(child) for child, _ in [(values, 0), *values.next_functions])
    # Any other vector may have a value for each class instead of each sample.
    if has_losses or _kind(values) == "MaskedFillBackward0" or (_kind(values) in _MASKING and len(shape) > 1):
        return Term(shape.numel(), _zero_if_empty(division, division._saved_other.reshape(())))
    return None


def _zero_if_empty(node: Any, denominator: Tensor) -> Tensor:
    """Make a mean over nothing give zeros as its gradient, instead of NaN. Return ``denominator``."""
    node.register_hook(lambda inputs, _: (inputs[0].where(denominator != 0, 0), *inputs[1:]))
    return denominator


def _own_term(node: Any, *, is_scaled: bool, is_root: bool) -> Term | None:
    """Return the term that ``node`` computes, or None if its inputs decide."""
    reduction = getattr(node, "_saved_reduction", None)
    if reduction == _MEAN and _kind(node).startswith("NllLoss"):
        denominator, class_weights = node._saved_total_weight, node._saved_weight
        if class_weights is not None:
            _zero_if_empty(node, denominator)
        return Term(node._saved_target.numel(), denominator, class_weights)
    if reduction == _MEAN:
        return Term(node._saved_self.numel())
    if reduction == _SUM:
        return Term(is_sum=not is_scaled)  # `sum / len(x)` is a mean
    if _kind(node) == "SumBackward0" and is_root:  # among other terms, it may be a penalty on the weights
        ((values, shape),) = _inputs(node)
        if _is_unreduced_loss(values) or (_kind(values) in _ERRORS and len(shape) > 1):
            return Term(is_sum=True)
    if _kind(node) == "DivBackward0":
        return _masked_mean(node)
    return Term(is_opaque=True) if isinstance(node, BackwardCFunction) else None


def read_terms(root: Any) -> list[Term]:
    """Return the terms of the loss that the autograd node ``root`` computes."""
    terms: list[Term] = []
    seen = set()
    waiting = [(root, False)] if root is not None else []
    while waiting:
        node, is_scaled = waiting.pop()
        if node in seen:
            continue
        seen.add(node)
        if term := _own_term(node, is_scaled=is_scaled, is_root=node is root):
            terms.append(term)
            continue
        inputs = _inputs(node)
        are_numbers = all(shape.numel() == 1 for _, shape in inputs)
        adds = are_numbers and _kind(node) in _LINEAR
        scales = are_numbers and _kind(node) in _SCALING and len(inputs) == 1
        if not (adds or scales):
            terms.append(Term())
        waiting += [(child, is_scaled or not adds) for child, shape in inputs if len(shape) <= 1]
    return terms or [Term()]


def leading_term(terms: list[Term]) -> Term:
    """Return the term by which to weight a loss. ``check_terms`` tells later whether that was right."""
    if len(terms) == 1 or all(term.denominator is not None for term in terms):
        return max(terms, key=lambda term: term.class_weights is not None)
    return Term()


def remedy() -> str:
    return (
        f"Pass {option('whole_batches=True')}. If the whole loss is a mean over some number of terms, you "
        "can pass that number instead, as in backward(loss, weight=(labels != -100).sum()), or as "
        "Lightning's loss_weight."
    )


def check_terms(terms: list[Term], samples: int) -> None:
    """Raise ``ConfigError`` if no single weight fits all terms. This waits for their device."""
    if len(terms) == 1:
        return
    if any(term.is_sum for term in terms):
        raise ConfigError(
            "The loss adds a summed loss to other terms, so the team cannot recombine it from parts of a "
            "batch. Make it a mean, by dividing it by the number of samples. If it is one already, pass that "
            "number, as in team.backward(loss, weight=len(x))."
        )
    denominators = [None if term.denominator is None else float(term.denominator) for term in terms]
    has_class_weights = any(term.class_weights is not None for term in terms)
    first = denominators[0]
    # With class weights, a part that has a denominator of 0 can still add to the smoothing term.
    if first is not None and (first or not has_class_weights):
        is_rounded = any(term.denominator is not None and term.denominator.itemsize == 2 for term in terms)
        tolerance = 1e-2 if is_rounded else 1e-5
        if all(other is not None and math.isclose(other, first, rel_tol=tolerance) for other in denominators):
            return
    for term, denominator in zip(terms, denominators, strict=True):
        if term.class_weights is not None or denominator not in (None, term.size, samples):
            cause = "padding or a mask" if term.class_weights is None else "class weights"
            raise ConfigError(
                f"The loss combines a mean that has {cause} with other terms, so the team cannot recombine "
                f"it from parts of a batch. {remedy()}"
            )


def weighting_problem(weightings: Set[Weighting]) -> str:
    """Return why the parts of a step that were weighted in these ways cannot be combined, or ""."""
    even = Weighting.EVEN
    if len(weightings) <= 1 or weightings in ({even, Weighting.ASSUMED}, {even, Weighting.UNEVEN}):
        return ""
    if Weighting.GIVEN in weightings:
        return "Pass weight= to team.backward() on all members, or on none."
    return (
        f"The parts of a batch have different kinds of losses, so the team cannot recombine them. {remedy()}"
    )


def leaves(loss: Tensor) -> Iterator[Tensor]:
    """Yield the tensors that get a gradient from ``loss``, roughly from the last layer to the first."""
    seen = set()
    waiting: list[Any] = [loss.grad_fn]
    for node in waiting:  # which grows
        if node is not None and node not in seen:
            seen.add(node)
            waiting += [child for child, _ in node.next_functions]
            if _kind(node) == "AccumulateGrad":
                yield node.variable
