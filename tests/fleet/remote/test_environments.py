"""Installing dependencies with the real uv, from wheels that the tests build. No package index is used."""

from __future__ import annotations

import hashlib
import os
import shutil
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest
from support.running.waiting import DEADLINE_S, wait_until
from support.workers.environments import Worker, added, build_wheel

from frogzmq.base.platform import processes, signals
from frogzmq.errors import ConfigError, DeadlineExceeded
from frogzmq.fabric.wire.launch import LocalEnvironment
from frogzmq.fleet.remote import environments
from frogzmq.fleet.remote.dependencies import installer

pytestmark = pytest.mark.integration


@pytest.fixture
def worker(tmp_path: Path) -> Worker:
    return Worker(tmp_path)


def forbid_uv(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(installer, "find_uv_bin", lambda: pytest.fail("uv must not run"))


def test_no_installer_runs_if_the_worker_has_everything(
    worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    forbid_uv(monkeypatch)
    assert worker.prepare() == Path(sys.executable)
    worker.has("lib", "1.0", "torch>=3", "symbols; extra == 'more'", "absent; extra == 'other'")
    for _ in range(2):
        worker.messages.clear()
        python = worker.prepare("torch==2.1.0", "lib[more]", "absent; os_name == 'none'")
        assert python == Path(sys.executable)
        assert worker.messages == [
            "Warning: requirements.txt requires torch==2.1.0, but the job uses "
            "the worker's own torch 2.9.0+cu128."
        ]


def test_only_missing_and_unsuitable_packages_are_installed(worker: Worker) -> None:
    worker.has("kept", "1.0", "symbols", "plugin; extra == 'more'")
    worker.has("old", "1.0")
    before = {path: path.read_bytes() for path in worker.site.rglob("*") if path.is_file()}
    for name in ("kept", "old", "plugin", "torch"):
        build_wheel(worker.wheels, name, "3.0")
    build_wheel(worker.wheels, "old", "2.0")
    build_wheel(worker.wheels, "lib", "1.0", "torch>=2", "kept[more]", "old>=2")
    (worker.root / "pins.txt").write_text("old<3\ntorch==3.0")
    python = worker.prepare("lib", "-c pins.txt")
    assert added(python) == ["lib-1.0", "old-2.0", "plugin-3.0"]
    assert {path: path.read_bytes() for path in worker.site.rglob("*") if path.is_file()} == before
    assert worker.values(python, "lib old kept torch") == "1.0 2.0 1.0 2.9.0+cu128"


def test_the_workers_commands_have_the_packages_of_the_job(worker: Worker) -> None:
    worker.has("starter", "1.0", main="import lib; print('starter', lib.VALUE)")
    worker.has("old", "1.0", main="print('the old command')")
    (worker.site / "symbols-1.5.dist-info/entry_points.txt").write_text("[console_scripts]\ndamaged")
    build_wheel(worker.wheels, "lib", "3.0")
    build_wheel(worker.wheels, "old", "2.0", main="print('the new command')")
    python = worker.prepare("lib", "old>=2")
    code = "import subprocess; subprocess.run('starter-cli'); subprocess.run('old-cli')"
    assert worker.run(python, "-c", code).splitlines() == ["starter 3.0", "the new command"]
    assert added(python) == ["lib-3.0", "old-2.0"]


def test_packages_of_the_torch_build_are_never_replaced(worker: Worker) -> None:
    worker.has("kernels", "1.0", "torch==2.9.0")
    for name in ("torch", "kernels", "cudalib"):
        build_wheel(worker.wheels, name, "99")
    build_wheel(worker.wheels, "lib", "1.0", "torch==99", "cudalib==99")
    python = worker.prepare("kernels==99", "wheels/torch-99-py3-none-any.whl", "lib")
    assert added(python) == ["lib-1.0"]
    assert worker.values(python, "torch kernels cudalib") == "2.9.0+cu128 1.0 12.8"
    assert "lib 1.0 requires torch==99, but" in "\n".join(worker.messages)


def test_a_version_that_fits_the_workers_torch_is_preferred(worker: Worker) -> None:
    build_wheel(worker.wheels, "vision", "1.0", "torch==2.9.0")
    build_wheel(worker.wheels, "vision", "2.0", "torch==2.10.0")
    assert added(worker.prepare("vision")) == ["vision-1.0"]
    assert "vision 1.0 may not be built for the worker's torch 2.9.0+cu128" in worker.messages[-1]


def test_frozen_requirements_are_adapted_to_the_workers_torch(worker: Worker) -> None:
    build_wheel(worker.wheels, "torchvision", "0.19.0", "torch==2.4.0")
    build_wheel(worker.wheels, "torchvision", "0.24.0+cu128", "torch==2.9.0")
    python = worker.prepare("nvidia-cudnn-cu12==9.1", "torch==2.4.0", "torchvision==0.19.0", "triton==3.0.0")
    assert added(python) == ["torchvision-0.24.0+cu128"]
    assert sum("Warning" in message for message in worker.messages) == 1


def test_a_dependency_of_torch_cannot_be_downgraded_too_far(worker: Worker) -> None:
    build_wheel(worker.wheels, "symbols", "0.5")
    with pytest.raises(ConfigError, match=r"(?s)uv reported.*symbols>=1"):
        worker.prepare("symbols==0.5")


def test_the_environment_is_reused_until_an_input_changes(
    worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    for directory, name in (("wheels", "found"), ("vendor", "direct")):
        build_wheel(worker.root / directory, name, "1.0")
    first = worker.prepare("found", "./vendor/direct-1.0-py3-none-any.whl")
    worker.root = worker.root.rename(worker.directory / "second run")
    (worker.root / "train.py").write_text("edited")
    with monkeypatch.context() as patch:
        forbid_uv(patch)
        assert worker.prepare() == first
    build_wheel(worker.root / "wheels", "found", "1.0", value="rebuilt")
    assert worker.values(worker.prepare(), "found direct") == "rebuilt 1.0"
    build_wheel(worker.root / "vendor", "direct", "1.0", value="rebuilt")
    latest = worker.prepare()
    assert worker.values(latest, "found direct") == "rebuilt rebuilt"
    worker.has("found", "0.9")
    assert added(worker.prepare()) == ["direct-1.0"]


def test_a_src_layout_is_imported_from_the_current_run(
    worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker.has("app", "0.1")
    (worker.root / "pyproject.toml").write_text('[project]\nname = "app"\ndependencies = ["torch"]')
    (worker.root / "src").mkdir()
    first = worker.prepare()
    worker.root = worker.root.rename(worker.directory / "second run")
    (worker.root / "src/app.py").write_text("VALUE = 'edited'")
    forbid_uv(monkeypatch)
    assert worker.prepare() == first
    child = "import subprocess; subprocess.run(['python', '-c', 'import app; print(app.VALUE)'], cwd='..')"
    assert worker.run(first, "-c", child) == "edited"


def test_a_source_package_is_built_from_a_copy(worker: Worker) -> None:
    worker.add_source_package()
    python = worker.prepare()
    assert added(python) == ["ext-1.0"]
    assert not (worker.root / "ext/litter.txt").exists()
    assert worker.prepare() == python


def test_the_workers_index_settings_apply(worker: Worker) -> None:
    for name in ("indexed", "linked"):
        wheel = build_wheel(worker.directory / "simple" / name, name, "1.0")
    (worker.directory / "simple/indexed/index.html").write_text(
        f'<a href="{wheel.name}">{wheel.name}</a>'.replace("linked", "indexed")
    )
    worker.env |= {
        "PIP_INDEX_URL": (worker.directory / "simple").as_uri(),
        "UV_FIND_LINKS": str(wheel.parent),
    }
    (worker.root / "requirements.txt").write_text("-f wheels\nindexed\nlinked")
    assert added(worker.prepare()) == ["indexed-1.0", "linked-1.0"]


def test_failures_quote_uv_and_leave_nothing_behind(worker: Worker) -> None:
    with pytest.raises(ConfigError, match=r"(?s)requirements.txt. uv reported.*misspelled"):
        worker.prepare("misspelled")
    digest = hashlib.sha256(build_wheel(worker.wheels, "lib", "1.0").read_bytes()).hexdigest()
    with pytest.raises(ConfigError, match="(?i)hash mismatch"):
        worker.prepare(f"lib==1.0 --hash=sha256:{'0' * 64}")
    assert worker.entries() == []
    assert added(worker.prepare(f"lib==1.0 --hash=sha256:{digest}")) == ["lib-1.0"]


@pytest.mark.parametrize(
    "line",
    [
        "-i https://me:${TOKEN}@127.0.0.1:port/simple",
        "-i http://CLOSED/${TOKEN}/simple",
        "-f http://CLOSED/?token=${TOKEN}",
        "lib @ http://CLOSED/${TOKEN}/lib-1-py3-none-any.whl",
        "lib @ http://me:top-secret@CLOSED/not-an-archive",
        "-r http://me:top-secret@CLOSED/more.txt",
    ],
)
def test_failures_do_not_show_credentials(worker: Worker, line: str) -> None:
    del worker.env["UV_OFFLINE"]
    worker.env |= {"TOKEN": "top-secret", "UV_HTTP_RETRIES": "0", "NO_PROXY": "*"}
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        line = line.replace("CLOSED", f"127.0.0.1:{closed.getsockname()[1]}")
        (worker.root / "requirements.txt").write_text(f"{line}\nlib")
        with pytest.raises(ConfigError, match="127.0.0.1|must name a local file") as error:
            worker.prepare()
    assert "secret" not in str([error.value, *worker.messages])


def test_another_python_version_is_refused(worker: Worker) -> None:
    (worker.root / "pyproject.toml").write_text('[project]\nname = "app"\nrequires-python = "<3.5"')
    with pytest.raises(
        ConfigError, match="pyproject.toml requires Python <3.5, but the worker runs Python 3"
    ):
        worker.prepare()


def test_an_installation_can_be_canceled_and_has_a_deadline(
    worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker.add_source_package()
    pid_file = worker.directory / "pid"
    worker.env["HANG"] = os.fspath(pid_file)
    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(worker.prepare)
        wait_until(lambda: future.done() or (pid_file.exists() and pid_file.read_text()))
        worker.cancel.set()
        with pytest.raises(environments.Canceled):
            future.result()
    wait_until(lambda: not processes.is_alive(int(pid_file.read_text())))
    worker.cancel.clear()
    monkeypatch.setattr(environments, "INSTALL_TIMEOUT_S", 0.2)
    with pytest.raises(DeadlineExceeded, match="more than 0.2 s"):
        worker.prepare()
    assert worker.entries() == []


def test_a_killed_installation_is_neither_used_nor_kept(worker: Worker) -> None:
    worker.add_source_package()
    pid_file = worker.directory / "pid"
    script = (
        "import sys, threading, os; from pathlib import Path\n"
        "from frogzmq.fleet.remote import environments as e\n"
        "root, cache, site = map(Path, sys.argv[1:])\n"
        "e.prepare(root, None, cache, os.environ, print, threading.Event(), base=e.Installed([site]))"
    )
    command = [sys.executable, "-c", script, worker.root, worker.cache, worker.site]
    with subprocess.Popen(command, env=worker.env | {"HANG": os.fspath(pid_file)}) as process:
        wait_until(lambda: process.poll() is not None or pid_file.exists())
        orphans = processes.descendants_of(process.pid)
        process.kill()
    try:
        python = worker.prepare()  # while the first uv is still running
    finally:
        for pid in orphans:
            signals.send(pid, signals.KILL)
    assert worker.values(python, "ext") == "1.0"
    assert worker.entries() == [python.parent.parent]


def test_concurrent_jobs_share_one_installation(worker: Worker, monkeypatch: pytest.MonkeyPatch) -> None:
    build_wheel(worker.wheels, "lib", "1.0")
    worker.require("lib")
    waiting = set()
    monkeypatch.setattr(environments, "_check_canceled", lambda _: waiting.add(threading.get_ident()))

    def build(*arguments, real=environments._build):
        wait_until(lambda: len(waiting) == 2)
        real(*arguments)

    monkeypatch.setattr(environments, "_build", build)
    with ThreadPoolExecutor(3) as pool:
        [python] = set(pool.map(lambda _: worker.prepare(), range(3)))
    assert worker.values(python, "lib") == "1.0"
    assert len(worker.entries()) == 1


@pytest.mark.parametrize(("limit", "value"), [("MAX_ENTRIES", 1), ("MAX_BYTES", 1)])
def test_eviction_spares_environments_in_use(
    worker: Worker, monkeypatch: pytest.MonkeyPatch, limit: str, value: int
) -> None:
    monkeypatch.setattr(environments, limit, value)
    build_wheel(worker.wheels, "lib", "9")
    held, idle, recent = (worker.prepare(f"lib>{number}") for number in range(3))
    os.utime(idle.parent.parent / "ready.json", (0, 0))
    with ExitStack() as holds:
        worker.prepare("lib>0", holds=holds)
        os.utime(held.parent.parent / "ready.json", (0, 0))
        newest = worker.prepare("lib>3")
    assert [python.exists() for python in (held, idle, recent, newest)] == [True, False, True, True]
    worker.prepare("lib>4")
    assert not held.exists()


def test_cleaning_spares_only_held_environments(worker: Worker) -> None:
    environments.clean(worker.cache)
    build_wheel(worker.wheels, "lib", "9")
    with ExitStack() as holds:
        held = worker.prepare("lib>0", holds=holds)
        worker.prepare("lib>1")
        assert environments.shrink(worker.cache)
        assert not environments.shrink(worker.cache)
        worker.prepare("lib>2")
        environments.clean(worker.cache)
    assert worker.entries() == [held.parent.parent]
    environments.clean(worker.cache)
    assert worker.entries() == []


def test_a_conda_package_gets_the_closest_match_in_the_index(worker: Worker) -> None:
    for name, version in ("exact", "1.0"), ("exact", "2.0"), ("other", "2.0"):
        build_wheel(worker.wheels, name, version)
    names = ("exact", "other", "only-in-conda", "symbols")
    local = LocalEnvironment(versions=dict.fromkeys(names[:3], "1.0"))
    python = worker.prepare(
        *(f"{name} @ file:///croot/{name}_1700000000000/work" for name in names), local=local
    )
    assert added(python) == ["exact-1.0", "other-2.0"]
    assert "only-in-conda cannot be installed from an index, so the job runs without it" in str(
        worker.messages
    )


def test_a_damaged_environment_is_built_again(worker: Worker) -> None:
    build_wheel(worker.wheels, "lib", "1.0")
    shutil.rmtree(worker.prepare("lib").parent)
    assert worker.values(worker.prepare(), "lib") == "1.0"


@pytest.mark.torch
def test_frogzmq_and_its_backend_work_on_top_of_the_real_environment(worker: Worker) -> None:
    worker.env.pop("PYTHONPATH", None)
    build_wheel(worker.wheels, "lib", "1.0", "torch", "frogzmq[torch]", "numpy")
    python = worker.prepare("lib", "frogzmq[torch]==0.0.1", base=None)
    assert added(python) == ["lib-1.0"]
    assert worker.run(python, "-m", "frogzmq", "--version").startswith("frogzmq")
    script = "import lib, torch.distributed as dist; print('frogzmq' in dist.Backend.backend_list)"
    assert worker.run(python, "-c", script) == "True"


def test_a_stopped_job_does_not_wait_for_another_jobs_installation(
    worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(environments, "_cache_key", lambda *_: "key")
    worker.cancel.set()
    with ThreadPoolExecutor(1) as pool, environments._key_locks.hold((worker.cache, "key"), lambda: None):
        assert isinstance(pool.submit(worker.prepare, "lib").exception(DEADLINE_S), environments.Canceled)
