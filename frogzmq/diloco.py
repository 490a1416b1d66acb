"""DiLoCo: many local steps, then one exchange of how far everybody came.

Each rank trains on its own for ``every`` inner steps. Then the mean over the ranks of (anchor - parameters),
the outer gradient, moves the anchor by Nesterov momentum, and everybody goes on from there (Douillard et
al., "DiLoCo: Distributed Low-Communication Training of Language Models", arXiv 2311.08105). It sends
``every`` times fewer bytes than DDP and does not compute the same thing.

::

    outer = DiLoCo(model, every=50)
    for batch in data:
        loss(model, batch).backward()
        inner.step(); inner.zero_grad()
        outer.step()
    outer.finish()

With ``overlap`` the exchange runs beside the next round's inner steps and is applied one round late: what
a rank did meanwhile is kept on top.

With ``fragments``, ``bits``, ``quorum``, ``delay`` or ``mixing``, and in a ``Team``, it *streams* (Streaming
DiLoCo, arXiv 2501.18512): a thread exchanges one fragment after the other. That is ``frogzmq.team.outer``.
"""

from __future__ import annotations

import logging
import secrets

import torch
import torch.distributed as dist

from frogzmq.backend.errors import untraced
from frogzmq.backend.process_group import FrogProcessGroup
from frogzmq.backend.receipts import compare_fingerprints
from frogzmq.errors import ConfigError
from frogzmq.hooks import Report
from frogzmq.team.member import TeamSettings
from frogzmq.team.outer.member import OuterMember
from frogzmq.team.outer.rules import OuterSettings
from frogzmq.team.outer.state import OuterState
from frogzmq.wire.limits import TEAM_MEMBERS

OUTER_LR = 0.7
STREAMING_LR = 0.4
MEETING_S = 120.0  # for ranks that have just made a collective call together


@untraced
class DiLoCo:
    """Outer optimisation of ``model`` over ``group`` (default: all ranks), or a ``Team``'s ``exchange``.

    Construction is a collective call: every rank starts from the first rank's parameters and buffers. Do not
    wrap the model in DDP. ``every``: inner steps per round, the same on all ranks. Only parameters that
    require gradients are exchanged. Outer arithmetic is in float32 at least.

    ``fragments``: parts of the model that take turns within a round. ``bits``: 32, 8 or 4.
    ``quorum``: an exchange closes when so many ranks are due, and training goes on while so many live.
    ``delay``: a fragment is mixed in so many inner steps after it left; default: when it has come.
    ``mixing``: the part of its own parameters that a rank keeps then.
    ``outer_lr``: default 0.7, and 0.4 where it streams.
    """

    _stream: _Stream | None = None  # here, as pickles of 0.1.0 have none

    def __init__(  # noqa: PLR0913  the papers' settings
        self,
        model: torch.nn.Module,
        *,
        every: int,
        outer_lr: float | None = None,
        outer_momentum: float = 0.9,
        nesterov: bool = True,
        overlap: bool = False,
        group: dist.ProcessGroup | None = None,
        fragments: int = 1,
        bits: int = 32,
        quorum: int | None = None,
        delay: int | None = None,
        mixing: float = 0.5,
    ) -> None:
        whole = (fragments, bits, quorum, delay, mixing) == (1, 32, None, None, 0.5)
        streams = not (whole and dist.is_initialized())  # without a group it is a Team's
        if outer_lr is None:
            outer_lr = STREAMING_LR if streams else OUTER_LR
        if every < 1 or outer_lr <= 0 or not 0 <= outer_momentum < 1:
            raise ValueError(
                "DiLoCo needs every >= 1, outer_lr > 0 and 0 <= outer_momentum < 1, not "
                f"{every}, {outer_lr} and {outer_momentum}"
            )
        self._settings = OuterSettings(
            every, fragments, bits, quorum, delay, mixing, outer_lr, outer_momentum, nesterov
        )
        if streams:
            _check(self._settings)
        self.model = model
        self.every = every
        self.overlap = overlap
        self.lr = outer_lr
        self.momentum = outer_momentum
        self.nesterov = nesterov
        self.group = group
        self.size = dist.get_world_size(group) if dist.is_initialized() else 0
        self.report = Report()
        self.inner_steps = self._unsent = 0  # the latter: since the last exchange began
        self._parameters = [p for p in model.parameters() if p.requires_grad]
        if not self._parameters:
            raise ValueError("DiLoCo: the model has no parameter that requires gradients")
        self._pending: tuple[dist.Work, torch.Tensor, torch.Tensor] | None = None
        if self.size:
            self._begin(group or dist.distributed_c10d._get_default_group(), streams)

    def _begin(self, group: dist.ProcessGroup, streams: bool) -> None:
        tensors = [*self.model.parameters(), *self.model.buffers()]
        ours = _checked(group, self._settings.quorum) if streams else None
        # Ranks that were seeded alike need not send a whole model over a thin line.
        if ours is None or compare_fingerprints(tensors, ours, check=False):
            with torch.no_grad():
                for tensor in tensors:
                    dist.broadcast(tensor, group=group, group_src=0)
        if ours is not None:
            self._stream = _Stream(OuterState(self.model, self._settings), ours, self.report)
        else:
            self._anchor = self._flat()
            self._velocity = torch.zeros_like(self._anchor)

    def for_team(self, model: torch.nn.Module) -> OuterSettings:
        """What a ``Team`` of that model is to do."""
        if self.size or self._settings.delay is not None:
            raise ConfigError("a Team's DiLoCo waits for nobody: leave out init_process_group, and delay")
        if set(model.parameters()) != set(self.model.parameters()):
            raise ConfigError("Team and DiLoCo were given different models; give both the same")
        return self._settings

    @property
    def finished(self) -> bool:
        """Whether a quorum has called ``finish``. Further inner steps do not count: call it, too."""
        member = self._stream.member if self._stream else None
        return member is not None and member.learner.ended

    @property
    def over(self) -> bool:
        """Alias of `finished`."""
        return self.finished

    def step(self) -> bool:
        """Count one inner step; at the end of a round, exchange. Whether parameters were moved by it."""
        self._check_group()
        self.inner_steps += 1
        if self._stream is not None:
            return self._stream.step()
        self._unsent += 1
        if self.inner_steps % self.every:
            return False
        moved = self._land()
        self._launch()
        return moved if self.overlap else self._land()

    def finish(self) -> None:
        """End a round that has begun, so that all ranks hold the same parameters. Collective."""
        self._check_group()
        if self._stream is not None:
            self._stream.finish()
            return
        self._land()
        # Where nobody has trained since the last exchange, another would move parameters by momentum alone.
        begun = torch.tensor([self._unsent], device=self._anchor.device)
        dist.all_reduce(begun, dist.ReduceOp.MAX, group=self.group)
        if begun.item():
            self._launch()
            self._land()

    def _check_group(self) -> None:
        if not self.size:
            raise ValueError(
                "DiLoCo: call init_process_group before DiLoCo(...). In a Team, leave step() and finish() out"
            )

    # ------------------------------------------------------------------- a round
    def _launch(self) -> None:
        self._unsent = 0
        here = self._flat()
        gradient = self._anchor - here
        work = dist.all_reduce(gradient, group=self.group, async_op=True)
        assert work is not None
        self._pending = (work, gradient, here)

    def _land(self) -> bool:
        """Apply the exchange that is on its way, if there is one."""
        if self._pending is None:
            return False
        work, gradient, left_from = self._pending
        self._pending = None
        work.wait()
        gradient.div_(self.size)
        self._velocity.mul_(self.momentum).add_(gradient)
        move = gradient.add(self._velocity, alpha=self.momentum) if self.nesterov else self._velocity
        self._anchor.add_(move, alpha=-self.lr)
        # What happened since the exchange began (nothing, unless it overlaps) stays on top.
        outcome = self._anchor + (self._flat() - left_from)
        parts = torch.split(outcome, [parameter.numel() for parameter in self._parameters])
        with torch.no_grad():
            for parameter, part in zip(self._parameters, parts, strict=True):
                parameter.copy_(part.view_as(parameter))
        self.report.add(self.size, 0)
        return True

    def _flat(self) -> torch.Tensor:
        """A copy of the parameters, one after the other."""
        each = [parameter.detach().reshape(-1) for parameter in self._parameters]
        return torch.cat([part.to(torch.promote_types(part.dtype, torch.float32)) for part in each])


def _check(settings: OuterSettings) -> None:
    for name, allowed, text in (
        ("fragments", range(1, int(settings.every) + 1), "a whole number from 1 to every"),
        ("bits", (32, 8, 4), "32, 8 or 4"),
        ("quorum", range(1, TEAM_MEMBERS + 1), f"a number of ranks, from 1 to {TEAM_MEMBERS}"),
        ("delay", range(int(settings.every) + 1), "a whole number from 0 to every"),
    ):
        value = getattr(settings, name)
        left_out = value is None and name in ("quorum", "delay")
        if not left_out and not (isinstance(value, int) and value in allowed):
            raise ValueError(f"DiLoCo: {name}={value!r} is not allowed; give {text}")
    if not 0 <= settings.mixing < 1:
        raise ValueError(f"DiLoCo: mixing={settings.mixing!r} is not allowed; give 0 or more, below 1")
    if settings.quorum is not None and settings.delay is not None:
        raise ValueError("DiLoCo: delay waits for every exchange, and quorum for none; give one of them")


def _checked(group: dist.ProcessGroup, quorum: int | None) -> FrogProcessGroup:
    if not isinstance(group, FrogProcessGroup):
        raise ValueError(
            'DiLoCo: fragments, bits, quorum, delay and mixing need init_process_group("frogzmq")'
        )
    if not (quorum or 1) <= group.size() <= TEAM_MEMBERS:
        raise ValueError(
            f"DiLoCo: quorum={quorum} does not go with {group.size()} ranks; it needs as many or more, and "
            f"{TEAM_MEMBERS} at most"
        )
    return group


class _Stream:
    """The ranks of a group as a team of their own, which outlives the group; a new one after ``finish``."""

    def __init__(self, state: OuterState, group: FrogProcessGroup, report: Report) -> None:
        self._state = state
        self._group = group
        self._report = report
        self._rank = dist.get_rank(group)
        self._size = dist.get_world_size(group)
        name = torch.tensor([secrets.randbits(48)], device="cpu")
        dist.broadcast(name, group=group, group_src=0)
        self._name = int(name)
        self._timeout_s = group._group.timeout_s
        self.member: OuterMember | None = None
        member = self._running()
        member.learner.wait(lambda: member.position.step > 0, MEETING_S)

    def _running(self) -> OuterMember:
        if self.member is None:
            ranks = self._state.settings.quorum or self._size, self._size
            job = f"DiLoCo {self._name:012x}"
            self._name = self._name + 1
            settings = TeamSettings(job, (1, TEAM_MEMBERS), None, False, self._timeout_s, ranks)
            self._state.turn = self._state.closed = 0
            self.member = OuterMember(self._state, settings, self._report, place=self._rank)
            self.member.start()
        return self.member

    def _goes_on(self, stepped: bool) -> bool:
        """After ``finish`` all ranks meet in torch's group again, which names who has died meanwhile."""
        anybody = torch.tensor([int(stepped)], device="cpu")
        dist.all_reduce(anybody, group=self._group)
        return bool(anybody.item())

    def step(self) -> bool:
        if self.member is None:
            self._goes_on(stepped=True)
        return self._running().step()

    def finish(self) -> None:
        if self.member is None and not self._goes_on(stepped=False):
            return
        member = self._running()
        try:
            dropped = member.learner.finish()
        finally:
            member.stop()
        self.member = None
        if dropped > self._state.settings.every:
            logging.getLogger("frogzmq").warning(
                "DiLoCo: the last %d inner steps of rank %d do not count, as a quorum had finished before; "
                "leave the loop `if outer.finished`",
                dropped,
                self._rank,
            )
