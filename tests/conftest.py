"""Options and fixtures that all tests share."""

from __future__ import annotations

import compileall
import gc
import os
import signal
import sys
from collections.abc import Generator, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from support import forked
from support.pool import Pool

# No test fails because the machine is busy.
settings.register_profile("frogzmq", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("frogzmq")

FORK_SERVERS = pytest.StashKey[Path]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--rewrite", action="store_true", help="record the text scripts' output anew")
    parser.addoption("--exhaustive", action="store_true", help="every combination (half an hour more)")
    parser.addoption(
        "--repeats", action="store_true", help="repeat what must hold every time as often as users did"
    )
    parser.addoption("--cold-start", action="store_true", help="start a new interpreter for every process")


def pytest_configure(config: pytest.Config) -> None:
    """Put bytecode beside the sources, as pip does, and start the fork servers that all workers share.

    Where PYTHONDONTWRITEBYTECODE is set, each peer and rank that a test starts would compile them anew.
    """
    sys.dont_write_bytecode = False  # pytest then caches the test modules with their rewritten assertions
    if hasattr(config, "workerinput"):
        config.stash[FORK_SERVERS] = Path(config.workerinput["fork_servers"])
        return
    compileall.compile_dir(Path(__file__).parents[1] / "frogzmq", quiet=2)
    stack = ExitStack()
    config.add_cleanup(stack.close)
    # In a parallel run the servers load during collection, so that no test's deadline includes their imports.
    lazy = config.getoption("--cold-start") or not config.getoption("numprocesses", None)
    config.stash[FORK_SERVERS] = stack.enter_context(forked.servers(lazy=lazy))


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node: Any) -> None:
    """Tell an xdist worker where the fork servers are."""
    node.workerinput["fork_servers"] = str(node.config.stash[FORK_SERVERS])


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Exempt modules and test items from garbage collection: each full pass over them stalls a worker."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Fork the Python processes of a test and its fixtures, unless the test is about starting them.

    The environment is restored after each test. Some libraries set variables when they are imported, which
    would make the fork servers refuse the processes of all later tests.
    """
    cold = item.get_closest_marker("cold_start")
    if not (cold or item.config.getoption("--cold-start")):
        forked.enable(item.config.stash[FORK_SERVERS])
    environment = dict(os.environ)
    try:
        return (yield)
    finally:
        forked.disable()
        for name in os.environ.keys() - environment.keys():
            del os.environ[name]
        os.environ.update(environment)


def pytest_sessionstart() -> None:
    """Under ``nohup`` or ``&`` signals are ignored, also by all children; tests of Ctrl-C need them heard."""
    for number, handler in ((signal.SIGINT, signal.default_int_handler), (signal.SIGHUP, lambda *_: None)):
        if signal.getsignal(number) == signal.SIG_IGN:
            signal.signal(number, handler)


def pytest_assertrepr_compare(op: str, left: object, right: object) -> list[str] | None:
    """Tensors' bytes that differ: where, in a few lines. CI would print them whole."""
    if op != "==" or not (_long(left) or _long(right)):
        return None
    if isinstance(left, bytes) and isinstance(right, bytes):
        return [f"{len(left)} bytes are not the {len(right)} expected", *_first_difference(left, right)]
    if not (isinstance(left, list) and isinstance(right, list)):
        return [f"{_short(left)} == {_short(right)}"]
    pairs = enumerate(zip(left, right, strict=False))
    at = next((index for index, (mine, its) in pairs if mine != its), min(len(left), len(right)))
    lines = [f"lists of {len(left)} and {len(right)} differ at item {at}"]
    return lines + [f"{_short(side[at])}" if at < len(side) else "nothing" for side in (left, right)]


def _long(value: object) -> bool:
    items = value if isinstance(value, list) else [value]
    return any(isinstance(item, bytes) and len(item) > 200 for item in items)


def _short(value: object) -> str:
    if isinstance(value, bytes) and len(value) > 40:
        return f"{value[:32]!r}... ({len(value)} bytes)"
    return repr(value)[:600]


def _first_difference(left: bytes, right: bytes) -> list[str]:
    pairs = enumerate(zip(left, right, strict=False))
    at = next((index for index, (mine, its) in pairs if mine != its), min(len(left), len(right)))
    return [f"from byte {at} on: {left[at : at + 16]!r}", f"expected: {right[at : at + 16]!r}"]


@pytest.fixture
def rewrite(request: pytest.FixtureRequest) -> bool:
    return bool(request.config.getoption("--rewrite"))


@pytest.fixture
def exhaustive(request: pytest.FixtureRequest) -> None:
    """Skips the test unless ``--exhaustive`` asks for it."""
    if not request.config.getoption("--exhaustive"):
        pytest.skip("only with --exhaustive")


@pytest.fixture(scope="session")
def pool() -> Iterator[Pool]:
    """Rank processes with torch and peers, started once and shared by all tests that run jobs on them."""
    pool = Pool()
    yield pool
    pool.close()


@pytest.fixture
def own_pool() -> Iterator[Pool]:
    """For a test that reads its peers' logs or receipts: shared peers remember the tests before it."""
    pool = Pool()
    yield pool
    pool.close()
