"""What is equal on all members (the anchor and its momentum), and the fragments that it is exchanged in."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from dataclasses import asdict
from itertools import accumulate
from typing import Any, Literal

import torch
from torch import Tensor, nn

from frogzmq.algorithms.all_reduce import QuantizedAllReduce
from frogzmq.backend.tensors import host_copy
from frogzmq.errors import ConfigError, FrogError
from frogzmq.quantize import BLOCK, block_slices, decode
from frogzmq.team.outer.rules import OuterSettings
from frogzmq.team.schedule import name_of

Rows = tuple[Tensor, int, int]  # a parameter, its first row, behind its last


def _rows(parameter: Tensor) -> Tensor:
    return parameter.detach() if parameter.dim() else parameter.detach()[None]


def cut(parameters: list[Tensor], fragments: int) -> list[list[Rows]]:
    """Runs of layers of about equal size; a large layer is cut between two of its rows. None is empty."""
    total = sum(each.numel() for each in parameters)
    before = 0
    found: list[list[Rows]] = [[] for _ in range(fragments)]
    for parameter in parameters:
        rows = len(_rows(parameter))
        width = parameter.numel() // rows
        borders = [(total * number // fragments - before) // width for number in range(fragments + 1)]
        for number, pieces in enumerate(found):
            start = max(borders[number], 0)
            stop = min(borders[number + 1], rows)
            if start < stop:
                pieces.append((parameter, start, stop))
        before += parameter.numel()
    return [pieces for pieces in found if pieces]


class Fragment:
    """Some parameters on their way: *given* by the training thread, *taken* by the other, then they *land*.

    Its flags are used under ``OuterState.lock``. Only the training thread touches the model.
    """

    def __init__(self, pieces: list[Rows], anchor: Tensor, velocity: Tensor, settings: OuterSettings) -> None:
        self._pieces = pieces
        self._anchor = anchor
        self._velocity = velocity
        self._settings = settings
        self._copy = torch.empty_like(anchor)  # what was given; until a shift lands, the anchor as it was
        self.sum = QuantizedAllReduce(len(anchor), settings.bits)
        self.counted_at = self.given_at = 0  # the inner steps that are in the anchor, and in what was given
        self.due = self.taken = False
        self.lands: Literal["", "mix", "shift", "replace"] = ""
        self._rounded: Tensor | None = None

    @property
    def given(self) -> int:
        """Inner steps in what waits to be counted."""
        return self.given_at - self.counted_at

    @property
    def free(self) -> bool:
        return not self.taken and not self.lands

    def _beside(self, flat: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
        views = [_rows(parameter)[start:stop] for parameter, start, stop in self._pieces]
        for view, part in zip(views, flat.split_with_sizes([each.numel() for each in views]), strict=True):
            yield view, part.view(view.shape)

    # ------------------------------------------------------------------ the training thread
    def give(self, step: int) -> None:
        for own, copy in self._beside(self._copy):
            copy.copy_(own)
        self.given_at = step

    def land(self, step: int) -> None:
        if self.lands == "shift":  # it was late: what it has trained stays on top, for the next exchange
            for own, shift in self._beside(self._copy.neg_().add_(self._anchor)):
                own.add_(shift.to(own.device))
        elif self.lands == "mix":
            for own, anchor in self._beside(self._anchor):
                own.lerp_(anchor.to(own), 1 - self._settings.mixing)
        else:
            for own, anchor in self._beside(self._anchor):
                own.copy_(anchor)
            self.counted_at = self.given_at = step
        self.lands = ""

    # ------------------------------------------------------- the other one, while it has taken this
    def rounded(self) -> Tensor:
        """The outer gradient; the same again where an exchange was broken off."""
        if self._rounded is None:
            if not self._copy.sum().isfinite():  # it would reach all members, and their checkpoints
                raise FrogError(
                    "DiLoCo: This process's parameters contain NaN or infinity. Lower the learning rate."
                )
            self.sum.input.sub_(self._copy.sub_(self._anchor))
            self._rounded = self.sum.quantize()
        return self._rounded

    def put_back(self) -> None:
        """Nothing was exchanged."""
        self.taken = self._rounded is not None

    def move(self, rows: Tensor, *, counted: bool, last: bool) -> None:
        """The outer step; the ``last`` ends at the members' mean, as no training follows to use momentum.

        No operation both multiplies and adds, which some processors would round once and others twice.
        """
        if not counted and not self.lands:
            self._copy.copy_(self._anchor)
        settings = self._settings
        for run in block_slices(rows):
            span = slice(run.start * BLOCK, run.stop * BLOCK)
            anchor = self._anchor[span]
            velocity = self._velocity[span]
            move = decode(rows[run], settings.bits).view(-1)[: len(anchor)]
            if not last:
                velocity.mul_(settings.outer_momentum).add_(move)
                if settings.nesterov:
                    move.add_(velocity * settings.outer_momentum)
                else:
                    move.copy_(velocity)
                move.mul_(settings.outer_lr)
            anchor.sub_(move)

    def moved(self, lands: Literal["mix", "shift", "replace"]) -> None:
        if lands == "mix":
            self.counted_at = self.given_at
        self.lands = self.lands or lands if lands == "shift" else lands
        self.given_at = self.counted_at
        self.due = False
        self.taken = False
        self._rounded = None


class OuterState:
    """In float32 on the host. ``turn``: exchanges so far; ``closed``: how many of them were last ones."""

    def __init__(self, model: nn.Module, settings: OuterSettings) -> None:
        self.model: nn.Module = getattr(model, "_orig_mod", model)
        self.settings = settings
        self.lock = threading.Condition()
        self.turn = self.closed = 0
        self._trained = trained = self._trainable()
        if any(each.is_complex() for each in trained):
            raise ConfigError(
                "DiLoCo: Streaming does not support complex parameters. Use DiLoCo without a Team and "
                "without fragments, bits, quorum, delay and mixing."
            )
        anchor = torch.cat([each.detach().to("cpu", torch.float32).reshape(-1) for each in trained])
        self._velocity = torch.zeros_like(anchor)
        parts = anchor.split_with_sizes([each.numel() for each in trained])
        anchors = {each: part.view(each.shape) for each, part in zip(trained, parts, strict=True)}
        own = self._tensors()
        self._anchors = {name: anchors[each] for name, each in own.items() if each in anchors}
        self._others = {name: each.detach() for name, each in own.items() if each not in anchors}
        self.buffers = self.copy_buffers()  # one member's, as of the last exchange of the first fragment
        self.replaced = False  # the model has yet to take the others
        cuts = cut(trained, settings.fragments)
        sizes = [sum(_rows(each)[start:stop].numel() for each, start, stop in pieces) for pieces in cuts]
        self.fragments = [
            Fragment(pieces, anchor[end - size : end], self._velocity[end - size : end], settings)
            for pieces, size, end in zip(cuts, sizes, accumulate(sizes), strict=True)
        ]
        if len(cuts) < settings.fragments:
            raise ConfigError(
                f"DiLoCo: The model is too small for {settings.fragments} fragments. Use fewer fragments."
            )

    def _trainable(self) -> list[Tensor]:
        return [each for each in self.model.parameters() if each.requires_grad and each.numel()]

    def _tensors(self) -> dict[str, Tensor]:
        return {name: t for name, t in self.model.state_dict(keep_vars=True).items() if torch.is_tensor(t)}

    @property
    def next(self) -> Fragment:
        return self.fragments[self.turn % len(self.fragments)]

    def copy_buffers(self) -> dict[str, Tensor]:
        """Once a round, by the training thread."""
        if set(self._trainable()) - set(self._trained):
            raise ConfigError(
                "DiLoCo: A parameter that was frozen at the start now requires gradients, but it would not "
                "be exchanged. Freeze it only after the first step, or give it a learning rate of 0 instead."
            )
        own = self._tensors().items()
        return {name: host_copy(each) for name, each in own if not isinstance(each, nn.Parameter)}

    def replace(self) -> None:
        """Have the model become this state."""
        with self.lock:
            self.replaced = True
            for fragment in self.fragments:
                fragment.moved("replace")

    def land_others(self) -> None:
        own = self._tensors()
        self.replaced = False
        for name, value in (self._others | self.buffers).items():
            own[name].detach().copy_(value)

    # ------------------------------------------------------------------------ as a team's state
    def describe(self) -> str:
        shapes = [(name, list(each.shape)) for name, each in self.read()["model"].items()]
        said = ", ".join(str(value) for value in asdict(self.settings).values())
        return f"{len(self._velocity)} parameters (layout {name_of(shapes)[:8]}) with DiLoCo({said})"

    def read(self) -> dict[str, Any]:
        outer = {"velocity": self._velocity, "turn": self.turn, "closed": self.closed}
        return {"model": self._anchors | self._others | self.buffers, "outer": outer}

    def load(self, state: dict[str, Any], source: str) -> None:
        own = self.read()
        model = state.get("model", {})
        outer = state.get("outer", own["outer"])
        theirs = model | {"momentum": outer["velocity"]}
        for name, each in (own["model"] | {"momentum": self._velocity}).items():
            if getattr(theirs.get(name), "shape", None) != each.shape:
                raise ConfigError(
                    f"Cannot load {source}: it is from a different training run and has no {name} of shape "
                    f"{list(each.shape)}."
                )
        with self.lock:
            for name, anchor in self._anchors.items():
                anchor.copy_(model[name])
            self._velocity.copy_(outer["velocity"])
            self._others = {name: model[name] for name in self._others}
            self.buffers = {name: model[name] for name in self.buffers}
            self.turn = outer["turn"]
            self.closed = outer["closed"]
            self.replace()
