"""Reads from a loss's autograd nodes how to recombine it when its batch is split.

A mean is the sum of its terms over a denominator, so the members' means must be weighted by their
denominators. Those of ``nll_loss`` depend on the labels, and stay on the device until the pass has ended.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Set
from dataclasses import dataclass, replace
from enum import IntEnum
from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import BackwardCFunction

from frogzmq.base.advice import option
from frogzmq.errors import ConfigError
from frogzmq.fabric.wire.team import Weighting

_MEAN, _SUM = 1, 2  # the values of torch's ``Reduction``
_SCALING = {"MulBackward0", "MulBackward1", "DivBackward0", "DivBackward1"}
_SELECTIONS = {"IndexBackward0", "MaskedSelectBackward0"}
_SELECTION_DEPTH = 16  # the nodes that are searched between a mean and the selection of its values
_LAYERS = ("Addmm", "Convolution", "Embedding", "NativeLayerNorm")
_LINEAR = {"RsubBackward1"} | {
    f"{name}Backward0" for name in ("Add", "Sub", "Neg", "ToCopy", "Clone", "View", "Squeeze", "Sum", "Mean")
}
_SCALED_SUM = (
    "The loss has a sum with a factor or with other terms, so the team cannot recombine it from parts of a "
    "batch. Make it a mean by dividing by len(x), which also scales the gradient. If it is a mean already, "
    "pass its denominator, as in backward(loss, weight=len(x)), or weight=mask.sum() if it has a mask."
)


class Scale(IntEnum):
    """What lies between a sum and the loss. The highest of those on the way applies."""

    NONE = 0
    CONSTANT = 1
    AVERAGE = 2  # a division by a multiple of the samples, as in ``sum / len(x)``, or something unknown


@dataclass(frozen=True, eq=False)
class Term:
    """A part of a loss. With the defaults, it is assumed to be a mean over the samples.

    Attributes:
        size: The number of values that it is the mean of, including masked ones. None if unknown.
        denominator: What their sum is divided by, if that need not be ``size``.
        sum_scale: Its scale if it is a sum over the samples, and otherwise ``AVERAGE``.
        sum_weights: The factors of a sum's values. It counts as a mean, so they must add up to 1.
        may_be_penalty: Whether it is a sum that need not depend on the samples.
        is_opaque: Whether compiled or custom code hides its nodes.
        is_ragged: Whether it covers selected rows of activations, and not equally many for each sample.
    """

    size: int | None = None
    denominator: Tensor | None = None
    class_weights: Tensor | None = None
    sum_scale: Scale = Scale.AVERAGE
    sum_weights: Tensor | None = None
    may_be_penalty: bool = False
    is_opaque: bool = False
    is_ragged: bool = False

    @property
    def is_sum(self) -> bool:
        return self.sum_scale < Scale.AVERAGE

    def weight(self) -> Tensor | float:
        """Return the term's weight, which is at most ``size``, so that float16 gradients do not overflow."""
        if self.denominator is None:
            return self.size or 0
        weight = self.denominator.to(torch.promote_types(self.denominator.dtype, torch.float32))
        return weight if self.class_weights is None else weight / self.class_weights.max()


def _kind(node: Any) -> str:
    return type(node).__name__


def _inputs(node: Any, *, with_leaves: bool = True) -> list[tuple[Any, torch.Size]]:
    """Return the nodes that computed a node's inputs, and the shapes of those. A nested tensor has none."""
    edges = [
        (child, child._input_metadata[index])
        for child, index in node.next_functions
        if child is not None and (with_leaves or _kind(child) != "AccumulateGrad")
    ]
    return [(child, torch.Size(() if info.is_nested_tensor else info.shape)) for child, info in edges]


def _is_python_number(operand: Any) -> bool:
    """Autograd may save a number as a 64-bit tensor that, unlike others, does not promote a smaller dtype."""
    if not isinstance(operand, Tensor):
        return operand is not None
    smaller = torch.zeros((), dtype=torch.half if operand.is_floating_point() else torch.int8, device="cpu")
    return operand.itemsize == 8 and torch.result_type(operand, smaller) == smaller.dtype


def _scale_of(node: Any, samples: int) -> Scale:
    """Return how a node that multiplies or divides by a constant scales its input."""
    operand = node._saved_other
    if not (_is_python_number(operand) and 0 < abs(operand) < math.inf):
        return Scale.AVERAGE
    multiple = abs(float(operand) if _kind(node).startswith("Div") else 1 / float(operand)) / samples
    return Scale.AVERAGE if math.isclose(multiple, round(multiple)) else Scale.CONSTANT


def _ancestors(root: Any) -> Iterator[Any]:
    """Yield a node and all those that it depends on, nearest first."""
    seen = set()
    waiting = [root]
    for node in waiting:  # which grows
        if node is not None and node not in seen:
            seen.add(node)
            waiting += [child for child, _ in node.next_functions]
            yield node


def _is_activation(node: Any) -> bool:
    """Return whether a node's values have passed through a layer, unlike those of a penalty on weights."""
    return any(
        _kind(ancestor).startswith(_LAYERS) or isinstance(ancestor, BackwardCFunction)
        for ancestor in _ancestors(node)
    )


def _summed_values(node: Any, samples: int) -> int | None:
    """Return how many values a node adds up. None if it is no sum, or may add up means over the samples."""
    if getattr(node, "_saved_reduction", None) == _SUM:
        return int(node._saved_target.numel())
    if _kind(node) != "SumBackward0":
        return None
    ((values, shape),) = _inputs(node)
    for _ in range(3):
        dimensions = values._saved_dim if _kind(values) == "MeanBackward1" else None
        if dimensions and 0 not in dimensions and shape[:1] == (samples,):
            break  # each sample has its own means
        if _kind(values).startswith(("Mean", "Stack")):
            return None
        values = next((child for child, _ in _inputs(values)), values)
    return shape.numel() if shape else None


def _numerator_size(root: Any, samples: int) -> int | None:
    """Return the size of a sum, or that of the largest in ``a.sum() - 2 * b.sum()``. Otherwise None."""
    largest = 0
    waiting = [root]
    for node in waiting:  # which grows
        inputs = _inputs(node)
        is_scaled = _kind(node).startswith("MulBackward") and _is_python_number(node._saved_other)
        if (is_scaled or _kind(node) in _LINEAR) and not any(shape for _, shape in inputs):
            waiting += [child for child, _ in inputs]
        elif (size := _summed_values(node, samples)) is None:
            return None
        else:
            largest = max(largest, size)
    return largest


def _masked_mean(division: Any, samples: int) -> Term | None:
    """Recognize ``(losses * mask).sum() / mask.sum()``, which label smoothing computes too."""
    total, divisor = (child for child, _ in division.next_functions)
    if (
        divisor is None
        and not _is_python_number(division._saved_other)
        and (size := _numerator_size(total, samples)) is not None
    ):
        dtype = torch.promote_types(division._input_metadata[0].dtype, torch.float32)
        return Term(size, _zero_if_empty(division, division._saved_other.reshape(()).to(dtype)))
    return None


def _handwritten_sum(node: Any, scale: Scale, samples: int) -> Term:
    ((values, shape),) = _inputs(node)
    sources = [_kind(child) for child, _ in _inputs(values)]
    weights = None
    # The target probabilities of a cross entropy are no weights.
    if _kind(values) in _SCALING and len(sources) == 1 and sources != ["LogSoftmaxBackward0"]:
        factor = values._saved_self if values._saved_other is None else values._saved_other
        if _is_python_number(factor):
            scale = max(scale, _scale_of(values, samples))
        elif scale == Scale.NONE and (factor.is_floating_point() or _kind(values).startswith("Div")):
            scale = Scale.AVERAGE
            weights = factor.detach().expand(shape) if _kind(values).startswith("Mul") else None
    is_over_samples = samples > 1 and shape[0] == samples and _is_activation(values)
    return Term(sum_scale=scale, sum_weights=weights, may_be_penalty=not is_over_samples)


def _zero_if_empty(node: Any, denominator: Tensor) -> Tensor:
    """Make a mean over nothing give zeros as its gradient, instead of NaN. Return ``denominator``."""
    node.register_hook(lambda inputs, _: (inputs[0].where(denominator != 0, 0), *inputs[1:]))
    return denominator


def _selection(mean: Any) -> Any:
    """Return the node of ``output[mask]`` in a mean such as ``(output[mask] - y[mask]).abs().mean()``."""
    node, shape = _inputs(mean)[0]
    for _ in range(_SELECTION_DEPTH):
        if node is None or _kind(node) in _SELECTIONS:
            return node
        inputs = _inputs(node, with_leaves=False)
        node = next((child for child, other in inputs if other[:1] == shape[:1]), None)
    return None


def _mean(node: Any, size: int, samples: int) -> Term:
    rows = math.prod(_inputs(node)[0][1][:1])
    return Term(size, is_ragged=rows % samples > 0 and _is_activation(_selection(node)))


def _whole_divisor(node: Any) -> int:
    """Return the whole number by which a node divides, which may be ``len(x)``. Otherwise 1."""
    if not (_kind(node).startswith("Div") and _is_python_number(node._saved_other)):
        return 1
    divisor = float(node._saved_other)
    return int(divisor) if divisor > 1 and divisor.is_integer() else 1


def _divided(mean: Term, divisor: int) -> Term:
    """Include a later divisor in the denominator. In ``sum / std / len(x)``, only that one varies."""
    assert mean.size is not None
    assert mean.denominator is not None
    return replace(mean, size=mean.size * divisor, denominator=mean.denominator * divisor)


def _own_term(node: Any, scale: Scale, samples: int) -> Term | None:
    """Return the term that ``node`` computes, or None if its inputs decide."""
    reduction = getattr(node, "_saved_reduction", None)
    if reduction == _MEAN and _kind(node).startswith("NllLoss"):
        denominator, class_weights = node._saved_total_weight, node._saved_weight
        if class_weights is not None:
            _zero_if_empty(node, denominator)
        term = _mean(node, node._saved_target.numel(), samples)
        return replace(term, denominator=denominator, class_weights=class_weights)
    if reduction == _MEAN:
        return _mean(node, node._saved_self.numel(), samples)
    if reduction == _SUM:
        return Term(sum_scale=scale)
    if _summed_values(node, samples) is not None:
        return _handwritten_sum(node, scale, samples)
    if _kind(node) == "MeanBackward0" and _selection(node) is not None:
        return _mean(node, _inputs(node)[0][1].numel(), samples)
    if _kind(node) == "DivBackward0":
        return _masked_mean(node, samples)
    return Term(is_opaque=True) if isinstance(node, BackwardCFunction) else None


def read_terms(root: Any, samples: int = 1) -> list[Term]:
    """Return the terms of the loss that the autograd node ``root`` computes from so many samples."""
    terms: list[Term] = []
    seen = set()
    divisor = 1
    waiting = [(root, Scale.NONE)] if root is not None else []
    while waiting:
        node, scale = waiting.pop()
        if node in seen:
            continue
        seen.add(node)
        if term := _own_term(node, scale, samples):
            is_alone = not (terms or waiting)
            terms.append(_divided(term, divisor) if is_alone and _kind(node) == "DivBackward0" else term)
            continue
        # Any other node adds a plain term, so its leaves, of which there can be thousands, change nothing.
        inputs = _inputs(node, with_leaves=_kind(node) in _SCALING or _kind(node) in _LINEAR)
        are_numbers = all(shape.numel() == 1 for _, shape in inputs)
        if are_numbers and _kind(node) in _SCALING and len(inputs) == 1:
            scale = max(scale, _scale_of(node, samples))
            divisor *= _whole_divisor(node)
        elif not (are_numbers and _kind(node) in _LINEAR):
            terms.append(Term())
            scale = Scale.AVERAGE
        waiting += [(child, scale) for child, shape in inputs if len(shape) <= 1]
    return terms or [Term()]


def leading_term(terms: list[Term]) -> Term:
    """Return the term by which to weight a loss. ``check_terms`` tells later whether that was right."""
    if len(terms) == 1 or all(term.denominator is not None for term in terms):
        return max(terms, key=lambda term: term.class_weights is not None)
    return Term()


def remedy(weight: str = "(labels != -100).sum()") -> str:
    return (
        f"Pass {option('whole_batches=True')}, and give each step a micro-batch for every member. If the "
        "whole loss is a mean with one denominator, you can pass that instead, as in backward(loss, "
        f"weight={weight}), or as Lightning's loss_weight."
    )


def check_terms(terms: list[Term], samples: int) -> None:
    """Raise ``ConfigError`` if no single weight fits all terms. This waits for their device."""
    if len(terms) == 1 and terms[0].sum_scale != Scale.CONSTANT:
        weights = terms[0].sum_weights
        if weights is not None and not math.isclose(weights.sum(dtype=torch.float32), 1, rel_tol=1e-2):
            raise ConfigError(_SCALED_SUM)
        return
    if all(term.is_sum for term in terms) or any(term.is_sum and not term.may_be_penalty for term in terms):
        raise ConfigError(_SCALED_SUM)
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
        if term.class_weights is not None or term.is_ragged or denominator not in (None, term.size, samples):
            cause, advice = "padding or a mask", remedy()
            if term.class_weights is not None:
                cause, advice = "class weights", remedy("class_weights[labels].sum()")
            raise ConfigError(
                f"The loss combines a mean that has {cause} with other terms, so the team cannot recombine "
                f"it from parts of a batch. {advice}"
            )


def weighting_problem(weightings: Set[Weighting]) -> str:
    """Return why the parts of a step that were weighted in these ways cannot be combined, or ""."""
    even = Weighting.EVEN
    if len(weightings) <= 1 or weightings in ({even, Weighting.ASSUMED}, {even, Weighting.UNEVEN}):
        return ""
    if Weighting.EXPLICIT in weightings:
        return "Pass weight= to team.backward() on all members, or on none."
    return (
        f"The parts of a batch have different kinds of losses, so the team cannot recombine them. {remedy()}"
    )


def leaves(loss: Tensor) -> Iterator[Tensor]:
    """Yield the tensors that get a gradient from ``loss``, roughly from the last layer to the first."""
    return (node.variable for node in _ancestors(loss.grad_fn) if _kind(node) == "AccumulateGrad")
