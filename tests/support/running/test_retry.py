"""``retry``: a test that fails only once is reported as flaky, and nothing else becomes a pass."""

from __future__ import annotations

from pathlib import Path

import pytest

pytestmark = pytest.mark.integration

PRELUDE = """
import os, pathlib, pytest

def attempt():
    with open("attempts", "a") as file:
        file.write("x")
    return len(pathlib.Path("attempts").read_text())
"""
FAILS_ONCE = """
@pytest.mark.parametrize("text", ["a b::c"])
def test_flaky(text):
    assert attempt() > 1, "bad luck"
    assert "PYTEST_XDIST_WORKER" not in os.environ
"""


@pytest.fixture
def project(pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch) -> pytest.Pytester:
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2]))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.delenv("PYTEST_XDIST_WORKER", raising=False)
    pytester.makeini(
        "[pytest]\naddopts = -p xdist.plugin -p support.running.cpu_time -p support.running.retry"
    )
    return pytester


def run(project: pytest.Pytester, source: str, *options: str) -> pytest.RunResult:
    project.makepyfile(test_sample=PRELUDE + source)
    return project.runpytest_subprocess("--retry-failed=out/flaky.txt", *options, ".")


def attempts(project: pytest.Pytester) -> int:
    return len((project.path / "attempts").read_text())


def test_a_test_that_fails_once_is_listed_as_flaky(project: pytest.Pytester) -> None:
    result = run(project, FAILS_ONCE + "def test_other(): pass", "-n1")
    assert result.ret == 0
    line = "FLAKY test_sample.py::test_flaky[a b::c] - AssertionError: bad luck"
    assert (project.path / "out/flaky.txt").read_text() == line + "\n"
    result.stdout.fnmatch_lines(["E * bad luck", "*1 failed, 1 passed*", "*= 1 passed in *", line])


@pytest.mark.parametrize(
    "source",
    [
        pytest.param("def test_it(): assert not attempt()", id="fails twice"),
        pytest.param("def test_it(): assert attempt() > 1; pytest.skip()", id="is skipped the second time"),
    ],
)
def test_a_test_that_does_not_pass_the_second_time_fails_the_run(
    project: pytest.Pytester, source: str
) -> None:
    result = run(project, source)
    assert (result.ret, attempts(project)) == (1, 2)
    assert result.outlines[-1] == "FAILED TWICE test_sample.py::test_it"
    assert not (project.path / "out").exists()


def test_a_failed_teardown_is_retried_with_the_whole_file(project: pytest.Pytester) -> None:
    source = """
@pytest.fixture(scope="module")
def leaks():
    found = []
    yield found
    assert not found

def test_leaking(leaks): leaks.append(1)

def test_last(leaks): pass
"""
    result = run(project, source)
    assert (result.ret, result.outlines[-1]) == (1, "FAILED TWICE test_sample.py")


@pytest.mark.parametrize(
    ("source", "options", "code"),
    [
        pytest.param("def test_it(): os._exit(1)", ["-n1"], 1, id="crashed worker"),
        pytest.param("def test_it(): raise KeyboardInterrupt", [], 2, id="interrupt"),
        pytest.param("def test_it(): pass", ["-x"], 1, id="stopped early"),
        pytest.param("@pytest.mark.parametrize('n', range(20))\ndef test_it(n): assert 0", [], 1, id="many"),
    ],
)
def test_a_broken_run_is_not_retried(
    project: pytest.Pytester, source: str, options: list[str], code: int
) -> None:
    result = run(project, FAILS_ONCE + source, *options)
    assert (result.ret, attempts(project)) == (code, 1)


def test_a_collection_error_is_not_retried(project: pytest.Pytester) -> None:
    project.makepyfile(test_broken="import missing_module")
    result = run(project, FAILS_ONCE, "-n1")  # xdist runs the other files
    assert (result.ret, attempts(project)) == (1, 1)


def test_a_run_without_tests_fails(project: pytest.Pytester) -> None:
    assert run(project, "", "-n1").ret == pytest.ExitCode.NO_TESTS_COLLECTED
