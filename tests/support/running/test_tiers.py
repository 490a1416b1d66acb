"""``support.running.tiers``: each test is in one tier, and the first tier starts no processes unnoticed."""

from __future__ import annotations

from pathlib import Path

import pytest

pytestmark = pytest.mark.integration

MARKED = """
import pytest

def test_plain(): pass

@pytest.mark.integration
class TestMarked:
    def test_inherited(self): pass

    @pytest.mark.end_to_end
    def test_end_to_end(self): pass

    @pytest.mark.end_to_end
    @pytest.mark.parametrize("size", ["short", pytest.param("long", marks=pytest.mark.soak)])
    def test_sized(self, size): pass
"""

PROCESSES = """
import multiprocessing, platform, subprocess
import pytest

@pytest.fixture(scope="module")
def server():
    subprocess.run(["true"])
    yield
    subprocess.run(["true"])

@pytest.fixture
def client(request): request.getfixturevalue("server")

@pytest.fixture
def pool(): pass

@pytest.mark.end_to_end
def test_end_to_end(server): subprocess.run(["true"])

@pytest.mark.integration
def test_integration(server): subprocess.run(["true"])

def test_program(): subprocess.run(["true"])

def test_fork():
    process = multiprocessing.get_context("fork").Process()
    process.start()
    process.join()

def test_shared_fixture(client): pass

def test_lazy_fixture(pool): pass

def test_library_query(): platform.architecture()  # runs `file`

def test_no_process(): pass
"""


@pytest.fixture
def project(pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch) -> pytest.Pytester:
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2]))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makeini(
        "[pytest]\naddopts = -p support.running.tiers -rA\nmarkers = integration\n end_to_end\n soak"
    )
    return pytester


def names(result: pytest.RunResult, outcome: str) -> list[str]:
    return [line.split()[1].rpartition("::")[2] for line in result.outlines if line.startswith(outcome)]


@pytest.mark.parametrize(
    ("option", "expected"),
    [
        ("--tier=first", ["test_plain", "test_end_to_end", "test_sized[short]"]),
        ("--tier=integration", ["test_inherited"]),
        ("-m=soak", ["test_sized[long]"]),
    ],
)
def test_each_test_is_in_one_tier(project: pytest.Pytester, option: str, expected: list[str]) -> None:
    project.makepyfile(test_marked=MARKED)
    assert names(project.runpytest_subprocess(option), "PASSED") == expected


def test_an_unmarked_test_must_not_start_a_process(project: pytest.Pytester) -> None:
    project.makepyfile(test_processes=PROCESSES)
    result = project.runpytest_subprocess()
    assert names(result, "FAILED") == [
        "test_program",
        "test_fork",
        "test_shared_fixture",
        "test_lazy_fixture",
    ]
    result.assert_outcomes(passed=4, failed=4)
    result.stdout.fnmatch_lines(
        [
            "This test * starts a process at *test_processes.py:22. Add @pytest.mark.integration, *",
            "This test * uses the fixture 'server', which starts processes. Add @pytest.mark.integration, *",
        ]
    )
