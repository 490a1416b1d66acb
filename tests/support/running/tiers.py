"""A pytest plugin that selects a tier of tests, and keeps processes out of the first tier.

A test's tier follows from its markers, which CONTRIBUTING.md explains. A first-tier test fails if it starts a
process, or uses a fixture that has started one, unless it is marked ``end_to_end``.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Generator

import pytest

# In order of precedence, so that one test can override its module's marker.
TIER_OF_MARKER = {"soak": "soak", "end_to_end": "first", "integration": "integration"}
LAZY_FIXTURES = {"pool"}  # shared fixtures that start their processes on first use, not during setup

_PROCESS_EVENTS = {"subprocess.Popen", "os.fork", "os.forkpty", "os.posix_spawn", "os.system"}
_POPEN_MODULES = ("subprocess", "asyncio", "support.running.forked", "support.running.portable")
_OWN_MODULES = ("frogzmq", "support", "test", "conftest")

_started: list[str] = []  # the processes of the current test
_process_fixtures: set[pytest.FixtureDef] = set()


def _marker_of(item: pytest.Item) -> str | None:
    return next((name for name in TIER_OF_MARKER if item.get_closest_marker(name)), None)


def tier_of(item: pytest.Item) -> str:
    return TIER_OF_MARKER.get(_marker_of(item), "first")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", choices=["first", "integration"], help="run only the tests of this tier")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if tier := config.getoption("--tier"):
        config.hook.pytest_deselected(items=[item for item in items if tier_of(item) != tier])
        items[:] = [item for item in items if tier_of(item) == tier]


# --------------------------------------------------------------------------------------------- the guard
def pytest_configure() -> None:
    sys.addaudithook(_record_process)


def _record_process(event: str, arguments: tuple) -> None:
    """Count forks, interpreters, and the programs that frogzmq or a test runs.

    Libraries also run programs such as ``ldconfig``, once, during whichever test happens to use them first.
    Those do not count.
    """
    if event not in _PROCESS_EVENTS:
        return
    frame = inspect.currentframe().f_back
    while (caller := frame.f_globals.get("__name__", "")).startswith(_POPEN_MODULES) and frame.f_back:
        frame = frame.f_back
    if event == "os.fork" or sys.executable in arguments[:1] or caller.startswith(_OWN_MODULES):
        _started.append(f"{frame.f_code.co_filename}:{frame.f_lineno}")


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef: pytest.FixtureDef) -> Generator[None, object, object]:
    count = len(_started)
    try:
        return (yield)
    finally:
        if len(_started) > count:
            _process_fixtures.add(fixturedef)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup() -> None:
    _started.clear()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Function) -> Generator[None, object, object]:
    result = yield
    if _marker_of(item) is None:
        causes = [
            f"uses the fixture {name!r}, which starts processes"
            for name, definition in item._request._fixture_defs.items()  # includes getfixturevalue's
            if name in LAZY_FIXTURES or definition in _process_fixtures
        ]
        causes += [f"starts a process at {place}" for place in _started]
        if causes:
            pytest.fail(
                f"This test is in the first tier, but it {causes[0]}. Add @pytest.mark.integration, or "
                "@pytest.mark.end_to_end if it is the one test of a main feature that `make test` must run.",
                pytrace=False,
            )
    return result
