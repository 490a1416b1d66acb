"""DiLoCo: train locally for many steps, then synchronize once.

Each rank takes `every` inner steps with its own optimizer. The ranks then average their pseudo-gradients (the
global parameters minus the local ones), and an outer step with Nesterov momentum updates the global
parameters, from which all ranks continue. This sends `every` times fewer bytes than DDP, and it is a
different algorithm with different results. See Douillard et al., "DiLoCo: Distributed Low-Communication
Training of Language Models" (arXiv 2311.08105), and Streaming DiLoCo (arXiv 2501.18512).
"""

from __future__ import annotations

import logging
import secrets
from typing import Any, Generic, TypeVar

import torch
import torch.distributed as dist

from frogzmq import pickles
from frogzmq.algorithms.diloco.blocking import BlockingDiLoCo
from frogzmq.algorithms.diloco.settings import OuterSettings
from frogzmq.algorithms.diloco.state import OuterState
from frogzmq.algorithms.report import Report
from frogzmq.backend.errors import untraced
from frogzmq.backend.process_group import FrogProcessGroup
from frogzmq.backend.receipts import compare_fingerprints
from frogzmq.errors import ConfigError
from frogzmq.fabric.wire.limits import TEAM_MEMBERS
from frogzmq.team.context import current_context
from frogzmq.team.diloco.exchange import DiLoCoExchange
from frogzmq.team.diloco.member import DiLoCoMember
from frogzmq.team.member import MemberOptions, RunPlan
from frogzmq.team.protocol.requirements import FixedRanks
from frogzmq.team.protocol.setups import make_setup

__all__ = ["DiLoCo"]

OUTER_LR = 0.7
STREAMING_LR = 0.4
# How long to wait for the first exchange. The ranks have just finished a collective, so all are running.
STARTUP_TIMEOUT_S = 120.0

logger = logging.getLogger(__name__)

T = TypeVar("T")


class _Forwarded(Generic[T]):
    """An attribute of `DiLoCo` that is stored in its `BlockingDiLoCo`, if it has one."""

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, instance: DiLoCo | None, owner: type | None = None) -> T:
        value: T = self if instance is None else vars(instance._blocking or instance)[self._name]  # type: ignore[assignment]
        return value

    def __set__(self, instance: DiLoCo, value: T) -> None:
        vars(instance._blocking or instance)[self._name] = value


@untraced
class DiLoCo:
    """DiLoCo's outer optimizer, which synchronizes locally trained models once every `every` steps.

    Use it in one of two ways, and do not wrap the model in DDP in either:

    - **With a process group.** Construct it on all ranks after `init_process_group`. This is a collective
      call that gives every rank the first rank's parameters and buffers. Call `step` after each optimizer
      step and `finish` at the end.
    - **In a `Team`.** Pass it as `exchange`, without calling `init_process_group`, `step` or `finish`.

    By default, each exchange covers the whole model, which works with any backend. Streaming DiLoCo is used
    in a `Team`, or if `fragments`, `bits`, `quorum`, `delay` or `mixing` differs from its default. A
    background thread then exchanges one fragment at a time while training continues. Streaming needs the
    frogzmq backend and host memory for about four float32 copies of the parameters.

    Only parameters that require gradients are exchanged. The outer step is computed in float32, or without
    streaming in the parameters' dtype if that is wider.

    Args:
        model: The model to train.
        every: The number of inner steps per outer step. It must be the same on all ranks.
        outer_lr: The learning rate of the outer step. Defaults to 0.7, or 0.4 with streaming.
        outer_momentum: The momentum of the outer step, at least 0 and less than 1.
        nesterov: Whether the outer step uses Nesterov momentum.
        overlap: Run each exchange in the background and apply it `every` inner steps late,
            keeping the local progress made in the meantime. Streaming always overlaps, so it ignores this
            argument and logs a warning.
        group: The process group to synchronize. Defaults to all ranks.
        fragments: The number of equally sized parts of the model, from 1 to `every`. They are exchanged in
            turn, each once in `every` inner steps.
        bits: The precision in which pseudo-gradients are sent: 32, 8 or 4. Quantization uses error feedback.
        quorum: Complete an exchange as soon as this many ranks have taken their inner steps, and keep
            training as long as this many are alive. A late rank's progress counts in that fragment's next
            exchange. Defaults to all ranks, or to 1 in a `Team`.
        delay: Apply each fragment exactly this many inner steps after it was sent, from 0 to `every`, and
            wait for it if needed. This makes runs bitwise reproducible. By default a fragment is applied when
            it arrives. It cannot be combined with `quorum` or a `Team`.
        mixing: The weight of a rank's local parameters when they are blended with the updated global
            parameters of a fragment, at least 0 and less than 1.

    Attributes:
        report (Report): The contributions used and skipped in each exchange, and the ranks that were late.
        inner_steps (int): The number of calls to `step` so far.
        lr (float): The learning rate of the outer step. To schedule it, assign the same value on all ranks
            between steps. Streaming ignores such assignments, because its outer steps run in the background.
        momentum (float): The momentum of the outer step, which can be assigned in the same way.

    Raises:
        ValueError: If an argument is out of range, if the model has no trainable parameters, or if streaming
            is requested on another backend.
        ConfigError: If streaming is requested for complex parameters, or if the model is too small for
            `fragments`.

    Example:
        ```python
        from frogzmq.diloco import DiLoCo

        dist.init_process_group("frogzmq")
        outer = DiLoCo(model, every=30, fragments=4, bits=4, quorum=3)
        for x, y in loader:
            loss_fn(model(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()
            outer.step()
            if outer.finished:
                break
        outer.finish()  # all ranks now have identical parameters
        ```
    """

    # Instances are pickled in users' checkpoints, so a renamed attribute needs a migration in `pickles`.
    # At most one of these two is set, and neither in a Team.
    _blocking: BlockingDiLoCo | None = None
    _stream: _Stream | None = None

    every = _Forwarded[int]()
    overlap = _Forwarded[bool]()
    lr = _Forwarded[float]()
    momentum = _Forwarded[float]()
    nesterov = _Forwarded[bool]()
    group = _Forwarded[dist.ProcessGroup | None]()
    size = _Forwarded[int]()
    report = _Forwarded[Report]()
    inner_steps = _Forwarded[int]()

    def __init__(  # noqa: PLR0913  one argument for each hyperparameter in the papers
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
        default_exchange = (fragments, bits, quorum, delay, mixing) == (1, 32, None, None, 0.5)
        # Without a process group, this object is meant for a Team, which always streams.
        streaming = not (default_exchange and dist.is_initialized())
        if outer_lr is None:
            outer_lr = STREAMING_LR if streaming else OUTER_LR
        if every < 1 or outer_lr <= 0 or not 0 <= outer_momentum < 1:
            raise ValueError(
                "DiLoCo requires every >= 1, outer_lr > 0 and 0 <= outer_momentum < 1, but got "
                f"every={every}, outer_lr={outer_lr} and outer_momentum={outer_momentum}."
            )
        self._settings = OuterSettings(
            every, fragments, bits, quorum, delay, mixing, outer_lr, outer_momentum, nesterov
        )
        if streaming:
            self._settings.validate_streaming()
        if streaming and overlap:
            logger.warning(
                "DiLoCo: overlap=True is ignored, because streaming always overlaps exchanges with training. "
                "Streaming is used in a Team, or if fragments, bits, quorum, delay or mixing is set. Remove "
                "overlap=True. Outside of a Team, use delay= to control when results are applied."
            )
        self.model = model
        parameters: list[torch.Tensor] = [p for p in model.parameters() if p.requires_grad]
        if not parameters:
            raise ValueError("DiLoCo: The model has no parameters that require gradients.")
        if not streaming:
            _broadcast_model(model, group)
            self._blocking = BlockingDiLoCo(parameters, self._settings, overlap=overlap, group=group)
            return
        self.every = every
        self.overlap = overlap
        self.lr = outer_lr
        self.momentum = outer_momentum
        self.nesterov = nesterov
        self.group = group
        self.size = dist.get_world_size(group) if dist.is_initialized() else 0
        self.report = Report()
        self.inner_steps = 0
        if self.size:
            frog_group = _streaming_group(group or dist.distributed_c10d._get_default_group(), quorum)
            # Skip the broadcast if the models are already identical. It is costly on a slow link.
            if compare_fingerprints([*model.parameters(), *model.buffers()], frog_group, check=False):
                _broadcast_model(model, frog_group)
            self._stream = _Stream(OuterState(model, self._settings), frog_group, self.report)

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(pickles.migrate_diloco(state, BlockingDiLoCo))

    def for_team(self, model: torch.nn.Module) -> OuterSettings:
        """Return the settings that a `Team` trains with. `Team` calls this, and user code does not need to.

        Args:
            model: The team's model.

        Returns:
            The settings of the outer optimizer.

        Raises:
            ConfigError: If a process group was initialized, if `delay` is set, or if `model` is not the model
                that this object was created with.
        """
        if self.size or self._settings.delay is not None:
            raise ConfigError(
                "DiLoCo in a Team cannot be used with init_process_group() or delay, because members do not "
                "wait for each other. Remove them."
            )
        if set(model.parameters()) != set(self.model.parameters()):
            raise ConfigError("Team and DiLoCo were given different models. Pass the same model to both.")
        return self._settings

    @property
    def finished(self) -> bool:
        """Whether training has ended because a quorum of the other ranks called `finish`.

        Further inner steps on this rank are discarded, so leave the loop and call `finish` too.
        """
        member = self._stream.member if self._stream else None
        return member is not None and member.exchange.streaming.has_ended

    def step(self) -> bool:
        """Count one inner step, and exchange parameters if that is due. Call it after `optimizer.step()`.

        Returns:
            Whether this call changed the model's parameters.

        Raises:
            ValueError: If this object was created without a process group.
            RankLost: If a rank failed and, with `quorum`, too few ranks remain.
            DeadlineExceeded: If waiting for other ranks exceeds the group's timeout.
            FrogError: If this rank's parameters are not finite when streaming.
        """
        if self._blocking is not None:
            return self._blocking.step()
        stream = self._require_stream()
        self.inner_steps += 1
        return stream.step()

    def finish(self) -> None:
        """Take a last outer step, so that all ranks end with identical parameters.

        This is a collective call. With `quorum`, training ends as soon as that many ranks have called it.
        With streaming, all ranks also end with the buffers of one rank. Training can continue afterward.

        Raises:
            ValueError: If this object was created without a process group.
            RankLost: If a rank failed and, with `quorum`, too few ranks remain.
            DeadlineExceeded: If waiting for other ranks exceeds the group's timeout.
        """
        (self._blocking or self._require_stream()).finish()

    def _require_stream(self) -> _Stream:
        if self._stream is None:
            raise ValueError(
                "DiLoCo.step() and finish() need a process group. Call init_process_group() before creating "
                "DiLoCo. In a Team, do not call step() or finish()."
            )
        return self._stream


def _broadcast_model(model: torch.nn.Module, group: dist.ProcessGroup | None) -> None:
    """Give all ranks the first rank's parameters and buffers."""
    with torch.no_grad():
        for tensor in [*model.parameters(), *model.buffers()]:
            dist.broadcast(tensor, group=group or dist.distributed_c10d._get_default_group(), group_src=0)


def _streaming_group(group: dist.ProcessGroup, quorum: int | None) -> FrogProcessGroup:
    """Return ``group`` if it supports streaming with this quorum. Raises ``ValueError`` otherwise."""
    if not isinstance(group, FrogProcessGroup):
        raise ValueError(
            "DiLoCo: fragments, bits, quorum, delay and mixing require the frogzmq backend. "
            'Use init_process_group("frogzmq").'
        )
    if not (quorum or 1) <= group.size() <= TEAM_MEMBERS:
        raise ValueError(
            f"DiLoCo: A group of {group.size()} ranks cannot stream with quorum={quorum}. The group must "
            f"have at least as many ranks as the quorum, and at most {TEAM_MEMBERS}."
        )
    return group


class _Stream:
    """Runs Streaming DiLoCo (``frogzmq.team.diloco``) on the ranks of a process group.

    The ranks form a private team, which keeps working if a failed rank breaks the process group. A step after
    ``finish`` starts a new team.
    """

    def __init__(self, state: OuterState, group: FrogProcessGroup, report: Report) -> None:
        self._state = state
        self._group = group
        self._report = report
        self._rank = dist.get_rank(group)
        self._size = dist.get_world_size(group)
        team_id = torch.tensor([secrets.randbits(48)], device="cpu")
        dist.broadcast(team_id, group=group, group_src=0)
        self._team_id = int(team_id)
        self._timeout_s = group._group.timeout_s
        self.member: DiLoCoMember | None = None
        member = self._ensure_member()
        member.exchange.streaming.wait_until(lambda: member.exchange.position.step > 0, STARTUP_TIMEOUT_S)

    def _ensure_member(self) -> DiLoCoMember:
        """Return this rank's team member, starting a new team if there is none."""
        if self.member is None:
            requirement = FixedRanks(self._state.settings.quorum or self._size, self._size)
            job = f"DiLoCo {self._team_id:012x}"
            self._team_id = self._team_id + 1
            self._state.exchanges = self._state.final_exchanges = 0
            context = current_context()
            exchange = DiLoCoExchange(
                self._state, self._report, timeout_s=self._timeout_s, speed=context.speed, rank=self._rank
            )
            plan = RunPlan(make_setup(self._state.describe(), {}, 0), "its own data")
            options = MemberOptions(job, self._timeout_s, requirement)
            self.member = DiLoCoMember(context, exchange, plan, options)
        return self.member

    def _any_rank_stepped(self, stepped: bool) -> bool:
        """Synchronize all ranks after ``finish``, and return whether any of them has taken another step.

        This uses the process group, so it raises an error that names any rank that failed in the meantime.
        """
        any_stepped = torch.tensor([int(stepped)], device="cpu")
        dist.all_reduce(any_stepped, group=self._group)
        return bool(any_stepped.item())

    def step(self) -> bool:
        if self.member is None:
            self._any_rank_stepped(stepped=True)
        member = self._ensure_member()
        changed = member.exchange.step()
        member.member.record_step(member.exchange.streaming.steps)
        return changed

    def finish(self) -> None:
        if self.member is None and not self._any_rank_stepped(stepped=False):
            return
        member = self._ensure_member()
        try:
            dropped = member.exchange.streaming.finish()
        finally:
            member.close()
        self.member = None
        if dropped > self._state.settings.every:
            logger.warning(
                "DiLoCo: The last %d inner steps of rank %d were discarded because a quorum had already "
                "finished. Add `if outer.finished: break` to the training loop.",
                dropped,
                self._rank,
            )
