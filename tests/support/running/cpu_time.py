"""A pytest plugin that measures each test's CPU time, including that of all processes that it starts.

With ``--cpu-times=FILE``, pytest ends with the time of each directory and the most expensive tests, and lists
all tests in ``FILE``. A shared fixture counts for the test that first uses it.

Peers detach themselves and forked processes are children of a server, so ``getrusage`` would miss both. Each
pytest process therefore gets a control group, which needs Linux and permission to create one.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
from support.running import cgroups

LISTED_TESTS = 20


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--cpu-times", metavar="FILE", help="report CPU times, and list each test's in FILE")


class Meter:
    """Adds ``cpu_s`` to each report: what this process's control group has used since the previous one."""

    def __init__(self, group: Path) -> None:
        self._group = group
        self._used_s = 0.0

    def pytest_collection_finish(self) -> None:
        self._used_s = cgroups.cpu_seconds(self._group)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        used_s = cgroups.cpu_seconds(self._group)
        report.cpu_s = used_s - self._used_s
        self._used_s = used_s
        return report


class Summary:
    """Adds up the reports of all workers, whose control groups are inside ``group``."""

    def __init__(self, group: Path, path: Path) -> None:
        self._group = group
        self._path = path
        self._cpu_s: Counter[str] = Counter()
        self._elapsed_s: Counter[str] = Counter()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._cpu_s[report.nodeid] += getattr(report, "cpu_s", 0.0)  # a crashed worker reports none
        self._elapsed_s[report.nodeid] += report.duration

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        total_s = cgroups.cpu_seconds(self._group)
        directories = Counter({"start-up, collection and fork servers": total_s - self._cpu_s.total()})
        for test, seconds in self._cpu_s.items():
            directories["/".join(Path(test.partition("::")[0]).parent.parts[:2])] += seconds
        terminalreporter.section(f"{total_s:,.0f} s of CPU time")
        for directory, seconds in directories.most_common():
            terminalreporter.line(f"{seconds:7.1f} s  {directory}")
        terminalreporter.section(f"the {LISTED_TESTS} most expensive tests", "-")
        for test, seconds in self._cpu_s.most_common(LISTED_TESTS):
            terminalreporter.line(f"{seconds:7.1f} s  {test}")
        rows = [
            f"{cpu:.3f}\t{self._elapsed_s[test]:.3f}\t{test}\n" for test, cpu in self._cpu_s.most_common()
        ]
        self._path.parent.mkdir(parents=True, exist_ok=True)
        self._path.write_text("".join(["cpu_s\telapsed_s\ttest\n", *rows]), encoding="utf-8")


@pytest.hookimpl(tryfirst=True)  # before the fork servers start
def pytest_configure(config: pytest.Config) -> None:
    path = config.getoption("--cpu-times")
    if not path or not psutil.LINUX:
        return
    is_worker = hasattr(config, "workerinput")
    try:
        outer = cgroups.group_of(os.getpid())
        group = outer / f"pytest-{os.getpid()}"
        group.mkdir()
    except OSError as error:
        if not is_worker:
            print(f"CPU times are not measured, because no control group can be created: {error}")
        return
    cgroups.move(os.getpid(), group)
    config.pluginmanager.register(Meter(group))
    if not is_worker:
        config.pluginmanager.register(Summary(group, Path(path)))
        config.add_cleanup(lambda: _dissolve(group, outer))


def _dissolve(group: Path, outer: Path) -> None:
    """Remove a group and those inside it, and move their processes to ``outer``."""
    for members in sorted(group.rglob("cgroup.procs"), key=lambda path: len(path.parts), reverse=True):
        with suppress(OSError):  # a process can exit, or start another, at any time
            for pid in members.read_text().split():
                cgroups.move(int(pid), outer)
            members.parent.rmdir()
