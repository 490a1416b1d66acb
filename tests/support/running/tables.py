"""A pytest plugin that keeps a few cases of a large table in CI, and leaves the rest to ``make exhaustive``.

::

    @pytest.mark.table("merges", in_ci=["lora"])
    @pytest.mark.parametrize("method", ["lora", "dora", "ia3"])
    def test_merge(method): ...

``in_ci`` has the ids of the cases that stay in their tier. All other cases run only with ``--exhaustive``.
CONTRIBUTING.md says which changes require which table.
"""

from __future__ import annotations

from collections.abc import Generator

import pytest

TABLES = (
    "trainers",
    "models",
    "merges",
    "data",
    "ssh",
    "projects",
    "queue",
    "commands",
    "networks",
    "stress",
    "simulations",
)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--table",
        action="append",
        choices=[*TABLES, "all"],
        help="with --exhaustive, run only the cases of this table that CI leaves out",
    )


def _case_id(item: pytest.Item) -> str:
    return item.name.partition("[")[2].removesuffix("]")


def _table_of(item: pytest.Item) -> str | None:
    """Return the table that has this case, or None if the case runs in its tier."""
    marker = item.get_closest_marker("table")
    if marker is None or item.get_closest_marker("soak") or _case_id(item) in marker.kwargs.get("in_ci", ()):
        return None
    return marker.args[0]


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem(name: str) -> Generator[None, object, object]:
    """Check a test function's marker, so that a renamed case does not leave CI unnoticed."""
    cases = yield
    if isinstance(cases, list) and cases and (marker := cases[0].get_closest_marker("table")):
        if marker.args[0] not in TABLES:
            pytest.fail(f"{name} names the table {marker.args[0]!r}. Use one of {TABLES}.", pytrace=False)
        ids = [_case_id(case) for case in cases]
        if missing := [case_id for case_id in marker.kwargs.get("in_ci", ()) if case_id not in ids]:
            pytest.fail(f"{name} has {missing} in in_ci, but its cases are {ids}.", pytrace=False)
    return cases


def pytest_itemcollected(item: pytest.Item) -> None:
    if _table_of(item):
        item.add_marker("exhaustive")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if names := config.getoption("--table"):
        tables = TABLES if "all" in names else names
        config.hook.pytest_deselected(items=[item for item in items if _table_of(item) not in tables])
        items[:] = [item for item in items if _table_of(item) in tables]
