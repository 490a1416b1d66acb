"""Options and fixtures that all tests share."""

from __future__ import annotations

import compileall
import gc
import os
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from support.peers.processes import Fleet
from support.ranks.pool import Pool
from support.running import forked, portable, preloading

from frogzmq.fabric.client import project_files
from frogzmq.team.launch import process as script_process

pytest_plugins = [
    "pytester",
    "support.running.cpu_time",
    "support.running.retry",
    "support.running.tables",
    "support.running.tiers",
]

# Disable Hypothesis's timing checks, so that a busy machine does not fail tests.
settings.register_profile("frogzmq", deadline=None, suppress_health_check=[HealthCheck.too_slow])
# Only --exhaustive tries new examples in every run.
settings.register_profile("frogzmq-seeded", settings.get_profile("frogzmq"), derandomize=True)

os.environ["OMP_NUM_THREADS"] = "1"  # Only such processes can be forked, and idle threads would spin.
os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"  # TRL would report every trainer that a test creates

if os.environ.get("FROGZMQ_PLATFORM") == "portable":
    portable.extend_to_subprocesses()

FORK_SERVERS = pytest.StashKey[Path]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--rewrite", action="store_true", help="regenerate recorded outputs and screenshots")
    parser.addoption("--exhaustive", action="store_true", help="also run the tests marked exhaustive")
    parser.addoption(
        "--repeats",
        action="store_true",
        help="repeat timing-dependent tests many times to find rare failures",
    )
    parser.addoption("--cold-start", action="store_true", help="start a new interpreter for every process")
    parser.addoption("--stall", metavar="MACHINES", help="pause these scripted members at random, such as bc")
    parser.addoption(
        "--shuffle-workers",
        action="store_true",
        help="turn on the thread pool of real peers, and make its tasks finish out of order",
    )


def pytest_configure(config: pytest.Config) -> None:
    """Precompile the package, as pip does, and start the fork servers that all workers share.

    Otherwise, if PYTHONDONTWRITEBYTECODE is set, every peer and rank that a test starts would compile the
    sources again.
    """
    settings.load_profile("frogzmq" if config.getoption("--exhaustive") else "frogzmq-seeded")
    preloading.cache_commands()
    if not config.getoption("--cold-start"):
        os.environ["TEST_LAZY_GC"] = "1"  # see support/running/lazy_gc.pth
    Fleet.shuffles_workers = config.getoption("--shuffle-workers")
    sys.dont_write_bytecode = False  # pytest then caches the test modules with their rewritten assertions
    if not hasattr(config, "workerinput"):
        _use_own_cache(config)
    if not forked.CAN_FORK:
        return
    if hasattr(config, "workerinput"):
        config.stash[FORK_SERVERS] = Path(config.workerinput["fork_servers"])
        return
    compileall.compile_dir(Path(__file__).parents[1] / "frogzmq", quiet=2)
    stack = ExitStack()
    config.add_cleanup(stack.close)
    # In a parallel run the servers load during collection, so that no test's deadline includes their imports.
    lazy = config.getoption("--cold-start") or not config.getoption("numprocesses", None)
    config.stash[FORK_SERVERS] = stack.enter_context(forked.servers(lazy=lazy))


def _use_own_cache(config: pytest.Config) -> None:
    """Keep frogzmq's notes about written files out of the user's cache, but share that of other programs."""
    if sys.platform == "win32":  # links need a privilege there
        return
    real = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    own = tempfile.TemporaryDirectory(prefix="frogzmq-cache-")
    config.add_cleanup(own.cleanup)
    for path in real.glob("*"):
        if path.name != "frogzmq":
            Path(own.name, path.name).symlink_to(path)
    os.environ["XDG_CACHE_HOME"] = own.name


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node: Any) -> None:
    """Pass the directory of the fork servers to an xdist worker."""
    if forked.CAN_FORK:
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
        gc.set_threshold(20_000)  # with the default, the tests spend a tenth of their time on collections
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Fork the Python processes of a test and its fixtures, unless the test is about starting them.

    The environment is restored after each test. Some libraries set variables when they are imported, which
    would make the fork servers refuse the processes of all later tests.
    """
    # A library can initialize CUDA while a fork server imports it. No forked process could then use the GPU.
    cold = item.get_closest_marker("cold_start") or _needs_gpu(item)
    if forked.CAN_FORK and not (cold or item.config.getoption("--cold-start")):
        forked.enable(item.config.stash[FORK_SERVERS])
    environment = dict(os.environ)
    try:
        return (yield)
    finally:
        forked.disable()
        for name in os.environ.keys() - environment.keys():
            del os.environ[name]
        os.environ.update(environment)


def _needs_gpu(item: pytest.Item) -> bool:
    return bool(item.get_closest_marker("cuda")) and os.environ.get("TEST_GPU") != "cpu"


def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.get_closest_marker("exhaustive") and not item.config.getoption("--exhaustive"):
        pytest.skip("only with --exhaustive")
    if sys.platform != "linux" and (item.get_closest_marker("linux") or item.get_closest_marker("netns")):
        pytest.skip("needs Linux")
    if _needs_gpu(item) and not pytest.importorskip("torch").cuda.is_available():
        pytest.skip("needs a GPU")


def pytest_sessionstart() -> None:
    """Restore the signals that ``nohup`` or ``&`` set to ignored.

    Child processes would inherit that disposition, which breaks the tests of Ctrl-C.
    """
    if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if hasattr(signal, "SIGHUP") and signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:
        signal.signal(signal.SIGHUP, lambda *_: None)


def pytest_assertrepr_compare(op: str, left: object, right: object) -> list[str] | None:
    """Summarize where long byte strings differ. In CI, pytest would otherwise print them in full."""
    if op != "==" or not (_has_long_bytes(left) or _has_long_bytes(right)):
        return None
    if isinstance(left, bytes) and isinstance(right, bytes):
        return [f"got {len(left)} bytes, expected {len(right)} bytes", *_first_difference(left, right)]
    if not (isinstance(left, list) and isinstance(right, list)):
        return [f"{_abbreviate(left)} == {_abbreviate(right)}"]
    pairs = enumerate(zip(left, right, strict=False))
    position = next(
        (index for index, (got, expected) in pairs if got != expected), min(len(left), len(right))
    )
    lines = [f"lists of {len(left)} and {len(right)} items differ at index {position}"]
    return lines + [
        f"{_abbreviate(side[position])}" if position < len(side) else "(no item)" for side in (left, right)
    ]


def _has_long_bytes(value: object) -> bool:
    items = value if isinstance(value, list) else [value]
    return any(isinstance(item, bytes) and len(item) > 200 for item in items)


def _abbreviate(value: object) -> str:
    if isinstance(value, bytes) and len(value) > 40:
        return f"{value[:32]!r}... ({len(value)} bytes)"
    return repr(value)[:600]


def _first_difference(left: bytes, right: bytes) -> list[str]:
    pairs = enumerate(zip(left, right, strict=False))
    position = next(
        (index for index, (got, expected) in pairs if got != expected), min(len(left), len(right))
    )
    return [
        f"first difference at byte {position}: {left[position : position + 16]!r}",
        f"expected: {right[position : position + 16]!r}",
    ]


@pytest.fixture
def rewrite(request: pytest.FixtureRequest) -> bool:
    return bool(request.config.getoption("--rewrite"))


@pytest.fixture(scope="session")
def pool() -> Iterator[Pool]:
    """Rank processes with torch and peers, started once and shared by all tests that run jobs on them."""
    pool = Pool()
    yield pool
    pool.close()


@pytest.fixture
def own_pool() -> Iterator[Pool]:
    """A private pool, for tests that read peer logs or receipts. Shared peers keep those of earlier tests."""
    pool = Pool()
    yield pool
    pool.close()


@pytest.fixture(scope="module")
def paired_pool() -> Iterator[Pool]:
    """A pool whose machines are paired, as the init method ``frogzmq://`` requires."""
    pool = Pool(is_paired=True)
    yield pool
    pool.close()


@pytest.fixture(scope="session", autouse=True)
def one_thread() -> None:
    """Limit torch to one thread, as in a rank. On a busy machine, further threads make small tensors slow."""
    if torch := sys.modules.get("torch"):  # the test modules have been imported by now
        torch.set_num_threads(1)


@pytest.fixture(scope="session")
def empty_script(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("project") / "train.py"
    path.touch()
    return path


def _ignoring_modules(names: set[str]) -> Callable[..., None]:
    """Return a constructor with which each team need not search pytest's thousands of modules again."""
    create = project_files.ProjectFiles.__init__

    def create_ignoring(files: project_files.ProjectFiles, *args: Any, **kwargs: Any) -> None:
        create(files, *args, **kwargs)
        files._seen_modules |= names

    return create_ignoring


@pytest.fixture(autouse=True)
def own_script(empty_script: Path) -> Iterator[None]:
    """Make each test a new script for the teams in this process, with a project that is not the checkout."""
    # Requesting `monkeypatch` here would undo a test's own patches only after all its other fixtures.
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(script_process, "_process", script_process.ScriptProcess(time.time()))
        patch.setattr(script_process, "_script", lambda: empty_script)
        patch.setattr("frogzmq.base.advice._uses_flags", False)  # `--team` sets it for the whole process
        patch.setattr(
            project_files, "_INSTALLED", [*project_files._INSTALLED, str(Path(__file__).parents[1])]
        )
        patch.setattr(project_files.ProjectFiles, "__init__", _ignoring_modules(set(sys.modules)))
        # An xdist worker has no script, so its arguments would be ignored like those of a notebook.
        patch.setattr(sys.modules["__main__"], "__file__", str(empty_script), raising=False)
        yield
