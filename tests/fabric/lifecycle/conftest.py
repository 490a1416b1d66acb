"""Peers, ranks and runtime directories for tests of how jobs start, finish and fail."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from support.peers.processes import Fleet, PeerProcess
from support.ranks.numpy_ranks import NumpyJob
from support.ranks.spawned import machine_dirs
from support.running.forked import COLD
from support.running.leftovers import assert_nothing_left_behind, is_idle, wait_until_exited


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Parametrize the ``run`` argument of tests that are decorated with ``repeated``."""
    default_runs, max_runs = getattr(metafunc.function, "repeats", (1, 1))
    if "run" in metafunc.fixturenames:
        extra_runs = range(default_runs, max_runs) if metafunc.config.getoption("--repeats") else ()
        runs = [*range(default_runs), *(pytest.param(run, marks=pytest.mark.slow) for run in extra_runs)]
        metafunc.parametrize("run", runs)


@pytest.fixture(scope="package")
def long_lived(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[PeerProcess]]:
    """The peers of two machines. They serve the jobs of all tests, like long-running peers in production.

    They are started without the fork server, because tests measure their memory.
    """
    with Fleet(tmp_path_factory.mktemp("peers")) as fleet:
        started = [fleet.start(name=name, env={COLD: "1"}, ready=False) for name in ("alpha", "beta")]
        yield [peer.wait_ready() for peer in started]


@pytest.fixture
def peers(long_lived: list[PeerProcess]) -> Iterator[list[PeerProcess]]:
    """The two peers. After each test, they must still be running and hold no resources of any job."""
    yield long_lived
    for peer in long_lived:
        assert peer.process.poll() is None, peer.text()[-4000:]
        peer.wait_for(is_idle)


@pytest.fixture
def job(tmp_path: Path, peers: list[PeerProcess]) -> Iterator[NumpyJob]:
    """Starts ranks without torch. They are all stopped before the ``peers`` fixture runs its checks."""
    with NumpyJob(tmp_path) as job:
        yield job


@pytest.fixture
def machines() -> Iterator[Callable[[int], list[Path]]]:
    """``machines(n)`` creates runtime directories in which the ranks start their own peers.

    After the test, all processes must have exited and cleaned up.
    """
    created: list[Path] = []

    def make(count: int) -> list[Path]:
        created.extend(machine_dirs(count))
        return created[-count:]

    yield make
    try:
        wait_until_exited(created)
        for directory in created:
            assert_nothing_left_behind(directory)
    finally:
        for directory in created:
            shutil.rmtree(directory, ignore_errors=True)
