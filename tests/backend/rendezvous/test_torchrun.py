"""torchrun's rendezvous handler: what torch promises of its own, kept by ours."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from support.fleet import Fleet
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
PATIENCE_S = 20.0
"""Far less than what a launcher waits for others."""


class Launchers:
    """Launchers of one machine, in one process."""

    def __init__(self) -> None:
        self.made: list[FrogRendezvous] = []

    def new(self, low: int, high: int, **config: object) -> FrogRendezvous:
        """One more."""
        parameters = RendezvousParameters(
            "frogzmq", "", "digits", low, high, **(config or {"last_call_timeout": 0})
        )
        self.made.append(FrogRendezvous(parameters))
        return self.made[-1]


@pytest.fixture
def launchers(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> Iterator[Launchers]:
    """On a machine of their own."""
    monkeypatch.setenv("FROGZMQ_STORE", "")  # they set it for their workers
    monkeypatch.setenv("FROGZMQ_RUNTIME_DIR", str(fleet.start().runtime_dir))
    launchers = Launchers()
    yield launchers
    for launcher in launchers.made:
        launcher.shutdown()


class Later:
    """What a call returns or raises, in a thread of its own."""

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
    def going_on(self) -> bool:
        return self._thread.is_alive()

    def get(self) -> Any:
        self._thread.join(PATIENCE_S)
        assert not self.going_on, "it waits"
        if self._error is not None:
            raise self._error
        return self._value


def begin(*launchers: FrogRendezvous) -> list[RendezvousInfo]:
    """All come together."""
    waiting = [Later(launcher.next_rendezvous) for launcher in launchers]
    return [each.get() for each in waiting]


def soon(what: Callable[[], bool]) -> None:
    until = time.monotonic() + PATIENCE_S
    while not what():
        assert time.monotonic() < until
        time.sleep(0.05)


def test_a_closed_rendezvous_is_closed_for_all_and_its_name_free_after_them(launchers: Launchers) -> None:
    first = launchers.new(2, 2)
    second = launchers.new(2, 2)
    infos = begin(first, second)
    assert sorted(info.rank for info in infos) == [0, 1]
    assert not second.is_closed()
    first.set_closed()
    assert first.is_closed()
    soon(second.is_closed)
    infos[0].store.set("goes", "on")
    assert infos[1].store.get("goes") == b"on"
    with pytest.raises(RendezvousClosedError):
        first.next_rendezvous()
    with pytest.raises(RendezvousClosedError, match="has closed job"):
        Later(second.next_rendezvous).get()
    with pytest.raises(RendezvousClosedError, match="still in it"):
        Later(launchers.new(2, 2).next_rendezvous).get()
    assert [launcher.shutdown() for launcher in launchers.made] == [True] * 3
    assert [launcher.shutdown() for launcher in launchers.made] == [True] * 3
    assert len(begin(launchers.new(2, 2), launchers.new(2, 2))) == 2


def test_who_gives_up_closes_it_for_who_waits(launchers: Launchers) -> None:
    hasty = launchers.new(3, 3, join_timeout=2)
    other = launchers.new(3, 3)
    waiting = Later(other.next_rendezvous)
    with pytest.raises(RendezvousTimeoutError, match="2 of 3 here"):
        hasty.next_rendezvous()
    assert waiting.going_on
    hasty.shutdown()
    with pytest.raises(RendezvousClosedError):
        waiting.get()


def test_a_spare_launcher_stands_by_and_ends_well_with_the_job(launchers: Launchers) -> None:
    member = launchers.new(1, 1)
    begin(member)
    spare = launchers.new(1, 1, join_timeout=1)
    waiting = Later(spare.next_rendezvous)
    time.sleep(4.0)
    assert waiting.going_on
    assert member.num_nodes_waiting() == 0, "there is no place for it"
    member.shutdown()
    with pytest.raises(RendezvousGracefulExitError):
        waiting.get()


def test_a_spare_launcher_takes_the_place_of_one_that_a_signal_ended(launchers: Launchers) -> None:
    member = launchers.new(1, 1)
    begin(member)
    waiting = Later(launchers.new(1, 1).next_rendezvous)
    time.sleep(0.5)
    assert member._client is not None
    member._client.abandon()  # torchrun shuts nothing down then
    assert waiting.get().world_size == 1
    assert member.num_nodes_waiting() == 0


def test_without_its_peer_a_launcher_says_so(launchers: Launchers, fleet: Fleet) -> None:
    launcher = launchers.new(2, 2)
    waiting = Later(launcher.next_rendezvous)
    time.sleep(0.5)
    fleet.peers[0].stop()
    with pytest.raises(RendezvousConnectionError):
        waiting.get()
    assert launcher.shutdown() is False


def test_every_run_id_has_a_job_of_its_own() -> None:
    ids = ["digits", "x" * 80 + "1", "x" * 80 + "2", "naïve", "naive", "a\nb"]
    assert len({job_of(each) for each in ids}) == len(ids)
    assert job_of("digits") == "torchrun digits"
    with pytest.raises(ValueError, match="rdzv-id"):
        job_of("")


@pytest.mark.parametrize("name", ["join_timeout", "last_call_timeout"])
def test_a_negative_time_is_refused_by_name(name: str) -> None:
    with pytest.raises(ValueError, match=f"{name}=-1"):
        FrogRendezvous(RendezvousParameters("frogzmq", "", "digits", 1, 1, **{name: -1}))
