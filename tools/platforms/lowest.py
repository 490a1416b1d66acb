"""Tests the lowest versions that ``pyproject.toml`` allows. This runs inside the sandbox."""

from __future__ import annotations

import os
from pathlib import Path
from xml.etree import ElementTree

import requirements
from environments import Environment
from processes import JobError, run

COMMAND_TIMEOUT_S = 300.0
TESTS_TIMEOUT_S = 3000.0
# Besides the backend, these use the other dependencies: typer, rich, textual, prometheus-client, zstandard,
# cryptography, pydantic and tomli.
TESTS = (
    "tests/backend",
    "tests/cli/test_monitor.py",
    "tests/fabric/daemon/transport/test_aes_port.py",
    "tests/project/test_torch_names.py",
    "tests/streaming",
    "tests/fabric/test_config.py",
    "tests/base/test_files.py",
    "tests/fabric/wire/test_compression.py",
)
TRANSFORMERS_TESTS = (
    "tests/integrations/test_hub_uploads.py",
    "tests/integrations/test_load_model.py",
    "tests/integrations/test_model_fit.py",
    "tests/integrations/test_model_merge.py",
    "tests/integrations/test_stock_results.py",
    "tests/integrations/test_streaming_teams.py",
    "tests/integrations/test_trainer_features.py",
    "tests/integrations/test_transformers.py",
)
_VERSIONS = """
import importlib.metadata, platform, sys
print(f"{platform.system()} {platform.machine()}, Python {platform.python_version()}", end="")
print("", *(f"{name} {importlib.metadata.version(name)}" for name in sys.argv[1:]), sep=", ")
"""
_ALL_HELP = """
import typer.main, typer.testing, frogzmq.cli.main as main
import frogzmq.cli.monitor.terminal, frogzmq.cli.monitor.web
import frogzmq.fabric.daemon.discovery.lan, pynvml, zeroconf
for words in [[], *([name] for name in typer.main.get_command(main.app).commands)]:
    result = typer.testing.CliRunner().invoke(main.app, [*words, "--help"], catch_exceptions=False)
    assert result.exit_code == 0 and "Usage" in result.output, result.output
"""


class LowestVersions:
    """Builds and installs the wheel, runs the CLI, and runs the tests. ``findings`` lists what passed."""

    def __init__(self, environment: Environment, logs: Path) -> None:
        self._python = environment.python()
        self._logs = logs
        self.findings: list[str] = []

    def _run(self, *arguments: str | Path) -> str:
        variables = {"FROGZMQ_RUNTIME_DIR": "/dev/shm/runtime"}
        return run([*self._python, *arguments], COMMAND_TIMEOUT_S, cwd=self._logs, variables=variables)

    def run(self) -> None:
        dependencies = [*requirements.runtime(requirements.OLDEST_PYTHON), *requirements.BUILD]
        versions = self._run("-c", _VERSIONS, "torch", *(package.name for package in dependencies))
        self.findings.append(versions.strip())
        options = ["--no-index", "--no-deps", "--no-build-isolation", "--force-reinstall"]
        self._run("-m", "pip", "install", *options, requirements.ROOT)
        self._run("-m", "pip", "check")
        self._run("-c", _ALL_HELP)
        self._run("-m", "frogzmq", "doctor")
        self.findings.append("The wheel builds and installs. `frogzmq doctor` and every --help work.")
        self._test(TESTS, "--ignore=tests/backend/torchsuite")  # its record is that of the pinned torch

    def _test(self, tests: tuple[str, ...], *more_options: str) -> None:
        report = self._logs / "tests.xml"
        options = ["-q", "-p", "no:cacheprovider", f"--timeout={COMMAND_TIMEOUT_S}", f"--junitxml={report}"]
        command = [*self._python, "-m", "pytest", *options, *more_options, *tests]
        path = f"{Path(self._python[0]).parent}{os.pathsep}{os.environ['PATH']}"
        try:
            run(command, TESTS_TIMEOUT_S, cwd=requirements.ROOT, variables={"PATH": path}, quiet=False)
        except JobError as error:
            raise JobError(f"The tests failed. {error}") from None
        suite = ElementTree.parse(report).find("testsuite")
        total, skipped = int(suite.get("tests")), int(suite.get("skipped"))
        self.findings.append(f"Tests: {total - skipped} passed and {skipped} skipped in {', '.join(tests)}.")


class LowestTransformers(LowestVersions):
    """Runs the tests of ``prepare_trainer``."""

    def run(self) -> None:
        packages = ("torch", "transformers", "accelerate", "trl", "peft")
        self.findings.append(self._run("-c", _VERSIONS, *packages).strip())
        # pytest would find the plugin of the host's huggingface_hub, which the older one does not have.
        self._test(TRANSFORMERS_TESTS, "--disable-plugin-autoload", "-p", "pytest_timeout")
