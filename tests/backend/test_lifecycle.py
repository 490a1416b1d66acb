"""The life cycle of a process group: imports, options, reinitialization, uncaught errors and killed ranks."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from support.ranks.spawned import ROOT, Ranks, run_ranks

import frogzmq
from frogzmq.pickles import OLD_MODULES

pytestmark = [pytest.mark.integration, pytest.mark.torch]
Machines = Callable[[int], list[Path]]


def raise_in_rank_1(rank: int, size: int) -> None:
    import atexit

    dist.all_reduce(torch.ones(1))
    if rank == 1:
        atexit.register(dist.destroy_process_group)
        raise ValueError("bad batch")
    dist.all_reduce(torch.ones(1))


def kill_rank_1(rank: int, size: int) -> None:
    dist.all_reduce(torch.ones(1))
    if rank == 1:
        os.kill(os.getpid(), 9)
    dist.all_reduce(torch.ones(1))


def init_with_options(rank: int, size: int, url: str) -> list[str]:
    texts = []
    for backend, options in (
        ("frogzmq", {"mod": "shard"}),
        ("frogzmq", {"mode": "sharp"}),
        ("cpu:frogzmq,cuda:gloo", None),
    ):
        try:
            dist.init_process_group(backend, init_method=url, rank=rank, world_size=size, pg_options=options)
        except dist.DistBackendError as error:
            texts.append(f"{type(error).__name__} {error}")
    for _ in range(2):
        options = frogzmq.Options(mode="faithful", order="rank")
        dist.init_process_group(
            "cpu:frogzmq,cuda:frogzmq", init_method=url, rank=rank, world_size=size, pg_options=options
        )
        t = torch.ones(1)
        dist.all_reduce(t)
        texts.append(str(t.item()))
        dist.barrier()
        dist.destroy_process_group()
    return texts


def test_uncaught_error_is_reported_to_the_other_ranks(tmp_path: Path, machines: Machines) -> None:
    with Ranks(tmp_path) as ranks:
        ranks.start(raise_in_rank_1, 2, machines(1))
        done = ranks.finish(60)
    assert [r.code for r in done] == [1, 1], done[0].stderr
    assert "RankLost" in done[0].stderr
    assert "rank 1" in done[0].stderr
    assert "ValueError: “bad batch”" in done[0].stderr


def test_error_names_a_killed_rank(tmp_path: Path, machines: Machines) -> None:
    with Ranks(tmp_path) as ranks:
        ranks.start(kill_rank_1, 2, machines(1))
        done = ranks.finish(60)
    assert [r.code for r in done] == [1, -9], done[0].stderr
    assert "RankLost" in done[0].stderr
    assert "rank 1" in done[0].stderr


def test_invalid_options_are_rejected_and_a_process_can_initialize_twice(
    tmp_path: Path, machines: Machines
) -> None:
    url = f"file://{tmp_path}/byhand"
    texts, _ = run_ranks(tmp_path, init_with_options, 2, machines(1), url, url="none")
    assert texts[0].startswith("ConfigError frogzmq.Options has no option 'mod' (did you mean 'mode'?)")
    assert "Unknown value 'sharp'" in texts[1]
    assert "cannot share a process group with another backend" in texts[2]
    assert texts[3:] == ["2.0", "2.0"]


def run_python(code: str, **env: str) -> str:
    child_env = {**os.environ, "PYTHONPATH": str(ROOT), **env}
    result = subprocess.run(
        [sys.executable, "-c", code], env=child_env, capture_output=True, text=True, timeout=60, check=False
    )
    assert result.returncode == 0, result.stderr
    return result.stdout


def test_import_loads_no_heavy_dependencies() -> None:
    heavy = "[m for m in ('torch', 'zmq', 'numpy', 'pydantic', 'blake3') if m in sys.modules]"
    assert run_python(f"import sys, frogzmq; print({heavy})") == "[]\n"
    code = """
import sys, torch
from torch import distributed as dist
dist.Backend._plugins.pop("FROGZMQ", None)
for name in [m for m in sys.modules if m.split(".")[0] == "frogzmq"]:
    del sys.modules[name]
before = set(sys.modules)
import frogzmq
new = sorted({m.split(".")[0] for m in set(sys.modules) - before} - {"frogzmq"})
print(new, "FROGZMQ" in dist.Backend._plugins, frogzmq.Options)
frogzmq.register(); frogzmq._autoload()
"""
    assert run_python(code).startswith("[] True <class")


@pytest.mark.linux
@pytest.mark.cold_start  # The import order matters.
def test_destroyed_gloo_group_leaves_no_threads() -> None:
    """If torch keeps a reference to the group, its threads outlive Python and can abort a finished job."""
    code = """
import os, time, frogzmq, torch, torch.distributed as dist
frogzmq.register()
before = set(os.listdir("/proc/self/task"))
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
started = set(os.listdir("/proc/self/task")) - before  # Not every build of torch names its threads.
def threads():
    return sorted(started.intersection(os.listdir("/proc/self/task")))
torch.optim.SGD([torch.nn.Parameter(torch.ones(1))], lr=0.1)
initial_threads = threads()
dist.destroy_process_group()
deadline = time.monotonic() + 60  # The kernel still lists a thread briefly after it was joined.
while threads() and time.monotonic() < deadline:
    time.sleep(0.01)
print(bool(initial_threads), threads())
"""
    assert run_python(code).splitlines()[-1] == "True []"  # Older releases of Gloo print a line first.


def test_autoload_never_raises() -> None:
    code = """
import sys
sys.modules["torch"] = None
import frogzmq
frogzmq._autoload()
print("fine")
"""
    assert run_python(code) == "fine\n"


def test_torch_autoloads_only_the_registration_of_the_backend() -> None:
    """Check the ``torch.backends`` entry point, the two variables that disable it, and what it imports."""
    torch_off = {"TORCH_DEVICE_BACKEND_AUTOLOAD": "0"}
    code = (
        "import sys, torch; print('frogzmq' in torch.distributed.Backend.backend_list, "
        "*(name for name in sys.modules if name.startswith('frogzmq')))"
    )
    for variables, want in ({}, "True"), ({"FROGZMQ_AUTOLOAD": "0"}, "False"), (torch_off, "False"):
        result = subprocess.run(
            [sys.executable, "-c", code],
            capture_output=True,
            text=True,
            check=True,
            env={**os.environ, **variables},
        )
        is_registered, *modules = result.stdout.split()
        assert is_registered == want, variables
        # Every program that imports torch pays for these modules.
        assert set(modules) - OLD_MODULES.keys() <= {  # those are empty stand-ins
            "frogzmq",
            "frogzmq.pickles",
            "frogzmq.errors",
            "frogzmq.backend",
            "frogzmq.backend.lone_ranks",
            "frogzmq.backend.register",
            "frogzmq.backend.thread_setting",
            "frogzmq.backend.torch_version",
        }
