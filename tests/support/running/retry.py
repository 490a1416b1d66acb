"""A pytest plugin that runs each failed test once more, alone, after all other tests have ended.

With ``--retry-failed=FILE``, the run passes if every failed test passes the second time. Those tests are
flaky, and are appended to ``FILE``. Only a complete run is retried: a collection error, a crashed worker, an
interrupt or ``--maxfail`` leaves the exit code as it is.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections.abc import Generator
from pathlib import Path
from xml.etree import ElementTree

import pytest

MAX_RETRIES = 20  # more failures than this are not bad luck


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--retry-failed", metavar="FILE", help="run failed tests again, and list the flaky ones in FILE"
    )


class Failures:
    """Collects the failures of a run."""

    def __init__(self) -> None:
        self.messages: dict[str, str] = {}  # what to run again -> the first line of its failure
        self.is_complete = True

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self.is_complete = False

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if not report.failed:
            return
        if report.when not in ("setup", "call", "teardown"):  # this is how xdist reports a crashed worker
            self.is_complete = False
        # A shared fixture is torn down with the file's last test, but any test may have made that fail.
        target = report.nodeid.partition("::")[0] if report.when == "teardown" else report.nodeid
        crash = getattr(report.longrepr, "reprcrash", None)
        self.messages.setdefault(target, (crash.message if crash else report.longreprtext).partition("\n")[0])

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if session.shouldfail or session.shouldstop:
            self.is_complete = False


@pytest.hookimpl(wrapper=True)
def pytest_cmdline_main(config: pytest.Config) -> Generator[None, int, int]:
    flaky_list = config.getoption("--retry-failed")
    if not flaky_list or hasattr(config, "workerinput"):
        return (yield)
    failures = Failures()
    config.pluginmanager.register(failures)
    code = yield
    if code != pytest.ExitCode.TESTS_FAILED or not failures.messages:
        return code
    if not failures.is_complete:
        print("Nothing is retried, because some tests could not be collected or did not finish.")
        return code
    if len(failures.messages) > MAX_RETRIES:
        print(f"Nothing is retried, because more than {MAX_RETRIES} tests failed.")
        return code
    for target, message in failures.messages.items():
        print(f"\nRetrying {target} alone.", flush=True)
        if not _passes_alone(config, target):
            print(f"FAILED TWICE {target}")
            return code
        _report_flaky(Path(flaky_list), f"FLAKY {target} - {message[:200]}")
    print("The run passes, because every failed test passed when it ran alone.")
    return pytest.ExitCode.OK


def _passes_alone(config: pytest.Config, target: str) -> bool:
    """Run ``target`` in a new pytest process with the same options. A skipped test has not passed."""
    options = [word for word in config.invocation_params.args if word not in config.option.file_or_dir]
    with tempfile.TemporaryDirectory() as directory:
        report = Path(directory, "report.xml")
        options += ["--retry-failed=", "--cpu-times=", "--numprocesses=0", f"--junitxml={report}"]
        command = [sys.executable, "-m", "pytest", *options, f"{config.rootpath}/{target}"]
        if subprocess.run(command, cwd=config.invocation_params.dir, check=False).returncode:
            return False
        suite = ElementTree.parse(report).find("testsuite")
        return int(suite.get("tests")) > int(suite.get("skipped"))


def _report_flaky(path: Path, line: str) -> None:
    print(line)
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("a", encoding="utf-8") as file:
        print(line, file=file)
