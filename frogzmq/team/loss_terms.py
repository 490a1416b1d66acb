"""Reads a loss's autograd nodes as a sum of terms, each of which reduces values that belong to samples."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import takewhile
from typing import Any, NamedTuple

import torch
from torch import Tensor

_MEAN, _SUM = 1, 2  # the values of torch's ``Reduction``
_MAX_NODES = 256  # between a loss and its terms
_MAX_DEPTH = 12  # the nodes that are inspected below a reduction
_RESHAPES = {"View", "UnsafeView", "ReshapeAlias", "Squeeze", "Unsqueeze", "Cat", "Stack", "Transpose", "T"}
_LINEAR = _RESHAPES | {"Add", "Sub", "Rsub", "Neg", "ToCopy", "Clone", "Alias", "Sum", "Mean", "Mul", "Div"}
_ELEMENTWISE = _LINEAR | {"Pow", "Abs", "Where", "MaskedFill", "NllLoss", "NllLoss2D"}
_LAYERS = {"Addmm", "Mm", "Bmm", "Convolution", "Embedding"}


class UnknownLoss(Exception):
    """The loss is not a sum of known terms."""


class _Value(NamedTuple):
    """A tensor in the graph, and the node that has computed it."""

    node: Any
    shape: tuple[int, ...]

    @property
    def kind(self) -> str:
        return type(self.node).__name__.partition("Backward")[0]

    @property
    def inputs(self) -> list[_Value]:
        """The inputs that need a gradient."""
        edges = self.node.next_functions
        found = [(child, child._input_metadata[index]) for child, index in edges if child is not None]
        return [_Value(child, () if info.is_nested_tensor else tuple(info.shape)) for child, info in found]

    @property
    def constant(self) -> Tensor | float | None:
        """The factor or the divisor, if this node applies one that needs no gradient."""
        if self.kind not in ("Mul", "Div") or len(self.inputs) > 1:
            return None
        if self.node.next_functions[0][0] is None:
            return _as_number(self.node._saved_self) if self.kind == "Mul" else None
        return _as_number(self.node._saved_other)

    @property
    def is_selected_by_mask(self) -> bool:
        if self.kind == "Index":
            return all(index is None or index.dtype == torch.bool for index in self.node._saved_indices)
        return self.kind == "MaskedSelect"


def _as_number(operand: Tensor | float) -> Tensor | float:
    """Autograd may save a number as a 64-bit tensor that, unlike others, does not promote a smaller dtype."""
    if not isinstance(operand, Tensor) or operand.ndim or operand.itemsize != 8:
        return operand
    smaller = torch.zeros((), dtype=torch.half if operand.is_floating_point() else torch.int8, device="cpu")
    return float(operand) if torch.result_type(operand, smaller) == smaller.dtype else operand


@dataclass(frozen=True, eq=False)
class Term:
    """A sum of values, divided by ``denominator`` if there is one, and multiplied by ``factors``.

    Attributes:
        size: The number of values, including those that a mask leaves out.
        has_fixed_size: Whether each sample must have equally many, because there is no mask.
        classes: Their number, in a cross entropy.
        inner_factors: The numbers by which the values were multiplied or divided after the last layer.
        squares: A bit for each tensor on the way to the values, which is set if it may compare all samples.
        is_weighted: Whether the values have weights, which may have been normalized over the batch.
        masks: The masks of the values.
        counts: The numbers of values and of rows that a selection or a cross entropy has kept.
        is_divided: Whether the script has computed the denominator, so that it need not be a count.
    """

    size: int
    has_fixed_size: bool
    classes: int
    inner_factors: tuple[float, ...]
    squares: int
    is_weighted: bool
    masks: list[Tensor]
    counts: list[Tensor | float]
    factors: tuple[float, ...] = ()
    denominator: Tensor | int | None = None
    class_weights: Tensor | None = None
    is_divided: bool = False

    @property
    def may_be_mean(self) -> bool:
        return self.denominator is not None or bool(self.factors or self.inner_factors)

    @property
    def may_be_sum(self) -> bool:
        return self.denominator is None and not self.is_weighted


def _path(values: _Value, samples: int) -> list[_Value]:
    """Return the tensors that lead to ``values`` and have as many rows, and then what those were cut from."""
    path, rows = [values], values.shape[:1]
    while len(path) < _MAX_DEPTH and path[-1].shape[:1] == rows:
        is_layer = path[-1].kind in _LAYERS
        inputs = [] if is_layer and rows == (samples,) else path[-1].inputs
        inputs = [value for value in inputs if value.shape[:1] == rows] or ([] if is_layer else inputs)
        if not inputs:
            break
        path.append(inputs[0])
    return path


def _has_rows_of_samples(path: list[_Value], samples: int) -> bool:
    """Return whether the values are those of all samples, unlike weights or the largest losses."""
    values, source = path[0], path[-1]
    if source.shape[:1] == values.shape[:1]:
        return samples in values.shape
    if {path[-2].kind, source.kind} & {"Topk", "Sort"}:
        return False
    return samples in values.shape or (path[-2].kind in _RESHAPES and samples in source.shape)


def _mask_of(value: _Value, constant: Tensor | float | None) -> Any:
    """Return the mask that a node applies, or None."""
    node = value.node
    if value.kind == "Where":
        return node._saved_condition if node.next_functions[0][0] else ~node._saved_condition
    if value.kind == "MaskedFill":
        return ~node._saved_mask
    if value.kind.startswith("NllLoss"):
        return node._saved_target != node._saved_ignore_index
    return constant if value.kind == "Mul" and isinstance(constant, Tensor) else None


def _sum_of(values: _Value, samples: int) -> Term:
    """Return the term that adds up ``values``."""
    path = _path(values, samples)
    is_selected = any(value.is_selected_by_mask for value in path)
    if not (is_selected or _has_rows_of_samples(path, samples)):
        raise UnknownLoss
    constants = [value.constant for value in takewhile(lambda value: value.kind not in _LAYERS, path)]
    numbers = tuple(constant for constant in constants if isinstance(constant, int | float))
    masks, classes, is_weighted = [], 0, False
    for value in takewhile(lambda value: value.kind in _ELEMENTWISE, path):
        constant = value.constant
        if isinstance(constant, Tensor):
            if not constant.ndim:  # as in `losses * mask / mask.mean()`
                raise UnknownLoss
            # The target probabilities of a cross entropy are no weights.
            if constant.shape[:1] == values.shape[:1] and value.inputs[0].kind != "LogSoftmax":
                is_weighted |= constant.is_floating_point() or value.kind == "Div"
        if (mask := _mask_of(value, constant)) is not None:
            masks.append(mask.detach())
        if value.kind.startswith("NllLoss"):
            classes = value.inputs[0].shape[:2][-1]
    squares = sum(1 << depth for depth, (_, shape) in enumerate(path) if set(shape[:1]) & set(shape[1:]))
    size = torch.Size(values.shape).numel()
    counts: list[Tensor | float] = [size, *values.shape[:1]] if is_selected and not masks else []
    return Term(size, not is_selected, classes, numbers, squares, is_weighted, masks, counts)


def _cross_entropy(loss: _Value, samples: int) -> Term:
    node, (logits,) = loss.node, loss.inputs
    is_mean = node._saved_reduction == _MEAN
    if is_mean and node._saved_weight is not None:
        _zero_if_empty(node, node._saved_total_weight)
    return replace(
        _sum_of(logits, samples),
        size=node._saved_target.numel(),
        has_fixed_size=False,
        classes=logits.shape[:2][-1],
        denominator=node._saved_total_weight if is_mean else None,
        counts=[node._saved_total_weight],
        class_weights=node._saved_weight,
    )


def _reduction(loss: _Value, samples: int) -> Term | None:
    """Return the term that a node computes, or None if it only combines other terms."""
    reduction = getattr(loss.node, "_saved_reduction", None)
    if loss.kind.startswith("NllLoss") and reduction in (_MEAN, _SUM):
        return _cross_entropy(loss, samples)
    if loss.kind in ("Mean", "Sum"):
        (values,) = loss.inputs
        if not values.shape or (values.kind == "Stack" and len(values.shape) == 1):
            return None
        reduction = _MEAN if loss.kind == "Mean" else _SUM
    if reduction not in (_MEAN, _SUM):
        return None
    term = _sum_of(loss.inputs[0], samples)
    if reduction == _SUM:
        return replace(term, has_fixed_size=term.has_fixed_size and not term.masks)
    return replace(term, denominator=samples if term.has_fixed_size else term.size)


def _zero_if_empty(node: Any, denominator: Tensor) -> None:
    """Make a mean over nothing give zeros as its gradient, instead of NaN."""
    node.register_hook(lambda inputs, _: (inputs[0].where(denominator != 0, 0), *inputs[1:]))


class _Scale(NamedTuple):
    """What lies between a term and the loss: numbers, and at most one division by a tensor."""

    factors: tuple[float, ...] = ()
    divisor: Tensor | None = None

    def including(self, value: _Value) -> _Scale:
        """Return the scale of a node's inputs, if this is the node's own."""
        if value.kind not in _LINEAR or getattr(value.node, "_saved_alpha", 1) != 1:
            raise UnknownLoss
        if value.kind not in ("Mul", "Div"):
            return self
        constant = value.constant
        if isinstance(constant, int | float) and (constant or value.kind == "Mul"):
            return _Scale((*self.factors, constant if value.kind == "Mul" else 1 / constant), self.divisor)
        if not isinstance(constant, Tensor) or value.kind == "Mul" or self.divisor is not None:
            raise UnknownLoss
        _zero_if_empty(value.node, constant)
        is_double = value.node._input_metadata[0].dtype == torch.float64
        return _Scale(self.factors, (constant.double() if is_double else constant).reshape(()))

    def applied_to(self, term: Term) -> Term:
        if self.divisor is None:
            return replace(term, factors=self.factors)
        if term.denominator is not None:
            raise UnknownLoss
        return replace(
            term, factors=self.factors, denominator=self.divisor, has_fixed_size=False, is_divided=True
        )


def read_terms(root: Any, samples: int) -> list[Term]:
    """Return the terms that the node ``root`` adds up for so many samples, or raise ``UnknownLoss``."""
    terms = []
    waiting = [(_Value(root, ()), _Scale())]
    for loss, scale in waiting:  # which grows
        if len(waiting) > _MAX_NODES:
            raise UnknownLoss
        if term := _reduction(loss, samples):
            terms.append(scale.applied_to(term))
        else:
            inner = scale.including(loss)
            waiting += [(value, inner) for value in loss.inputs]
    return terms


def leaves(loss: Tensor) -> Iterator[Tensor]:
    """Yield the tensors that get a gradient from ``loss``, roughly from the last layer to the first."""
    seen = set()
    waiting: list[Any] = [loss.grad_fn]
    for node in waiting:  # which grows
        if node is not None and node not in seen:
            seen.add(node)
            waiting += [child for child, _ in node.next_functions]
            if type(node).__name__ == "AccumulateGrad":
                yield node.variable
