"""Runs DiLoCo's exchanges on a background thread, as the steps of a team member."""

from __future__ import annotations

import atexit
import threading
from typing import Any

from frogzmq.algorithms.diloco.state import OuterState
from frogzmq.fabric.client.group import GroupHandle
from frogzmq.fabric.wire.team import Position
from frogzmq.team.context import TeamContext
from frogzmq.team.diloco.exchange import DiLoCoExchange
from frogzmq.team.member import MemberOptions, RunPlan, TeamMember
from frogzmq.team.protocol import events
from frogzmq.team.protocol.events import View
from frogzmq.team.protocol.stepping import BackgroundStepping
from frogzmq.team.session import ENDED_EARLY, describe_crash
from frogzmq.team.setup.settings import plain_name
from frogzmq.team.state.content import Content
from frogzmq.team.state.frozen import FrozenBase


class _ReplicatedAnchor:
    """The outer state as a ``ReplicatedState``. It contains no settings of the script."""

    def __init__(self, state: OuterState, base: FrozenBase) -> None:
        self._state = state
        self._base = base

    def read(self) -> dict[str, Any]:
        return self._base.omit(self._state.read())

    def load(self, state: dict[str, Any], source: str) -> None:
        """Load a state. Frozen tensors that this member already has are kept, so that none is held twice."""
        own = self._state.read()["model"]
        saved = state.get("model", {})
        names = self._base.check(state, own, source) | self._base.compare(saved, own, source)
        kept = {key: tensor for key, tensor in own.items() if plain_name(key) in names}
        self._state.load(state | {"model": saved | kept}, source)

    def resume(self, state: dict[str, Any], source: str) -> list[str]:
        self.load(state, source)
        return []


class DiLoCoMember:
    """Connects a ``DiLoCoExchange`` to a ``TeamMember``. Creating it joins the team.

    ``base`` is the frozen base of a ``Team``. Without it, all frozen parameters are shared.
    """

    def __init__(
        self,
        context: TeamContext,
        exchange: DiLoCoExchange,
        plan: RunPlan,
        options: MemberOptions,
        base: FrozenBase | None = None,
    ) -> None:
        self.exchange = exchange
        outer = exchange.streaming.state
        state = _ReplicatedAnchor(outer, base or FrozenBase(outer.model, verify=False))
        self._timeouts = context.timeouts
        self._handoff = handoff = exchange.streaming.handoff
        self.member = TeamMember(
            context, state, plan, options, self._is_complete, BackgroundStepping(), handoff
        )
        exchange.position = self.member.position
        self._last_view: View | None = None  # the view of the last exchange that this member completed
        self._thread = threading.Thread(target=self._run, name="frogzmq-diloco", daemon=True)
        handoff.background = self._thread
        self._thread.start()
        atexit.register(self.close)  # No thread may be inside torch when the interpreter shuts down.

    def close(self, clean: bool = True, reason: str = ENDED_EARLY) -> None:
        """Leave the team, and wait for the exchange thread."""
        atexit.unregister(self.close)
        if not self.exchange.streaming.has_ended:
            self.member.withdraw(clean, reason)
        self._handoff.close()
        self._thread.join(self._timeouts.group_formation_s)
        self.member.close(clean, reason)

    def forward_stop_request(self) -> None:
        """Make the exchange take no further batches if the team is stopping."""
        if self.member.stop_request:
            self.exchange.request_stop()

    def _is_complete(self, position: Position) -> bool:
        member = getattr(self, "member", None)  # None while it is loading its checkpoint
        return self.exchange.is_over(position, stopping=bool(member and member.stop_request))

    def _run(self) -> None:
        member = self.member
        failure = None
        try:
            while member.next_step() is not None:
                self.exchange.position = member.position
                result = member.result(events.ResultRequested([]), self._run_exchange)
                if result is not None:
                    self._apply(result)
            self.exchange.position = member.position
        except BaseException as error:  # The training thread raises it, but perhaps only much later.
            failure = error
            member.withdraw(False, describe_crash(error))
        self.exchange.streaming.end(failure)

    def _run_exchange(self, view: View, group: GroupHandle) -> Content | None:
        is_first = view is not self._last_view
        result = self.exchange.run(
            group, view, self.member.position, first_in_view=is_first, keep_waiting=self._keep_waiting
        )
        self._last_view = view
        self.member.exchange_s = self.exchange.duration_s
        return result

    def _keep_waiting(self) -> bool:
        self.forward_stop_request()
        return self.member.view_holds()

    def _apply(self, result: Content) -> None:
        member_id = self.member.id
        self.exchange.apply(result, member_id)
        share = None if result.value["rows"] is None else result.value["steps"].get(member_id, 0)
        self.member.notify(events.StatusChanged(speed=self.exchange.streaming.speed, share=share))
