"""The torchrun rendezvous handler keeps the contract of torch's ``RendezvousHandler``."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from support.peers.processes import Fleet
from support.running.waiting import DEADLINE_S, wait_until
from torch.distributed.elastic.rendezvous import (
    RendezvousClosedError,
    RendezvousConnectionError,
    RendezvousGracefulExitError,
    RendezvousInfo,
    RendezvousParameters,
    RendezvousTimeoutError,
)

from frogzmq.backend.rendezvous.torchrun import FrogRendezvous, job_of

pytestmark = pytest.mark.torch

"""The test's time limit for each wait. It is much shorter than a launcher's join timeout."""


class Launchers:
    """Several launchers of one machine, all in this process."""

    def __init__(self) -> None:
        self.handlers: list[FrogRendezvous] = []

    def new(self, min_nodes: int, max_nodes: int, **config: object) -> FrogRendezvous:
        """Create another launcher's handler."""
        parameters = RendezvousParameters(
            "frogzmq", "", "digits", min_nodes, max_nodes, **(config or {"last_call_timeout": 0})
        )
        self.handlers.append(FrogRendezvous(parameters))
        return self.handlers[-1]


@pytest.fixture
def launchers(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> Iterator[Launchers]:
    """Launchers that share a new peer."""
    monkeypatch.setenv("FROGZMQ_STORE", "")  # Launchers set this for their workers; restore it afterward.
    monkeypatch.setenv("FROGZMQ_RUNTIME_DIR", str(fleet.start().runtime_dir))
    launchers = Launchers()
    yield launchers
    for launcher in launchers.handlers:
        launcher.shutdown()


class BackgroundCall:
    """Runs a call in a background thread. ``get`` returns its result or raises its error."""

    def __init__(self, call: Callable[[], Any]) -> None:
        self._call = call
        self._value = None
        self._error = None
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        try:
            self._value = self._call()
        except Exception as error:
            self._error = error

    @property
    def is_running(self) -> bool:
        return self._thread.is_alive()

    def get(self) -> Any:
        self._thread.join(DEADLINE_S)
        assert not self.is_running, "the call is still blocked"
        if self._error is not None:
            raise self._error
        return self._value


def wait_for_launchers(fleet: Fleet, count: int) -> None:
    """Wait until ``count`` launchers have joined the job at the peer."""
    fleet.peers[0].wait_for(lambda snapshot: sum(len(row["parties"]) for row in snapshot["jobs"]) == count)


def rendezvous_all(*launchers: FrogRendezvous) -> list[RendezvousInfo]:
    """Run the rendezvous on all launchers concurrently."""
    waiting = [BackgroundCall(launcher.next_rendezvous) for launcher in launchers]
    return [each.get() for each in waiting]


@pytest.mark.integration
def test_closing_affects_all_launchers_and_the_name_is_reusable_afterward(launchers: Launchers) -> None:
    first = launchers.new(2, 2)
    second = launchers.new(2, 2)
    infos = rendezvous_all(first, second)
    assert sorted(info.rank for info in infos) == [0, 1]
    assert not second.is_closed()
    first.set_closed()
    assert first.is_closed()
    wait_until(second.is_closed)
    infos[0].store.set("still", "usable")
    assert infos[1].store.get("still") == b"usable"
    with pytest.raises(RendezvousClosedError):
        first.next_rendezvous()
    with pytest.raises(RendezvousClosedError, match=r"Process \d+ on .* closed job"):
        BackgroundCall(second.next_rendezvous).get()
    with pytest.raises(RendezvousClosedError, match="still in it"):
        BackgroundCall(launchers.new(2, 2).next_rendezvous).get()
    assert [launcher.shutdown() for launcher in launchers.handlers] == [True] * 3
    assert [launcher.shutdown() for launcher in launchers.handlers] == [True] * 3
    assert len(rendezvous_all(launchers.new(2, 2), launchers.new(2, 2))) == 2


@pytest.mark.integration
def test_shutdown_after_a_timeout_closes_the_rendezvous_for_waiting_launchers(
    launchers: Launchers, fleet: Fleet
) -> None:
    impatient = launchers.new(3, 3, join_timeout=2)
    other = launchers.new(3, 3)
    waiting = BackgroundCall(other.next_rendezvous)
    wait_for_launchers(fleet, 1)
    with pytest.raises(RendezvousTimeoutError, match="has 2 of 3 participants"):
        impatient.next_rendezvous()
    assert waiting.is_running
    impatient.shutdown()
    with pytest.raises(RendezvousClosedError):
        waiting.get()


@pytest.mark.integration
def test_spare_launcher_waits_on_standby_and_exits_gracefully_with_the_job(launchers: Launchers) -> None:
    member = launchers.new(1, 1)
    rendezvous_all(member)
    spare = launchers.new(1, 1, join_timeout=1)
    waiting = BackgroundCall(spare.next_rendezvous)
    time.sleep(4.0)
    assert waiting.is_running
    assert member.num_nodes_waiting() == 0, "a spare must not count as waiting while the job is full"
    member.shutdown()
    with pytest.raises(RendezvousGracefulExitError):
        waiting.get()


@pytest.mark.end_to_end
def test_spare_launcher_replaces_one_that_was_killed_by_a_signal(launchers: Launchers, fleet: Fleet) -> None:
    member = launchers.new(1, 1)
    rendezvous_all(member)
    waiting = BackgroundCall(launchers.new(1, 1).next_rendezvous)
    wait_for_launchers(fleet, 2)
    assert member._client is not None
    member._client.abandon()  # On a signal, torchrun does not call shutdown().
    assert waiting.get().world_size == 1
    assert member.num_nodes_waiting() == 0


@pytest.mark.integration
def test_losing_the_peer_raises_a_connection_error(launchers: Launchers, fleet: Fleet) -> None:
    launcher = launchers.new(2, 2)
    waiting = BackgroundCall(launcher.next_rendezvous)
    wait_for_launchers(fleet, 1)
    fleet.peers[0].stop()
    with pytest.raises(RendezvousConnectionError):
        waiting.get()
    assert launcher.shutdown() is False


def test_each_run_id_maps_to_a_distinct_job() -> None:
    ids = ["digits", "x" * 80 + "1", "x" * 80 + "2", "naïve", "naive", "a\nb"]
    assert len({job_of(each) for each in ids}) == len(ids)
    assert job_of("digits") == "torchrun digits"
    with pytest.raises(ValueError, match="rdzv-id"):
        job_of("")


@pytest.mark.parametrize("name", ["join_timeout", "last_call_timeout"])
def test_negative_timeout_is_rejected_by_name(name: str) -> None:
    with pytest.raises(ValueError, match=f"{name}=-1"):
        FrogRendezvous(RendezvousParameters("frogzmq", "", "digits", 1, 1, **{name: -1}))
