"""After a crash, torchrun restarts the workers, and they rendezvous again through the launcher's store."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from support.ranks.torchrun import ROOT

pytestmark = [pytest.mark.torch, pytest.mark.soak, pytest.mark.linux]

SCRIPT = """
import os, signal, sys
import torch
import torch.distributed as dist
torch.set_num_threads(1)
dist.init_process_group("frogzmq")
one = torch.ones(1)
dist.all_reduce(one)
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    if dist.get_rank() == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    dist.all_reduce(one)
dist.all_reduce(one, group=dist.new_group([0, 1]))
open(f"{sys.argv[1]}/{dist.get_rank()} {one.item():g}", "w").close()
dist.destroy_process_group()
"""


def test_workers_restarted_by_torchrun_form_groups_again(
    tmp_path: Path, machines: Callable[[int], list[Path]]
) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    (tmp_path / "out").mkdir()
    env = {k: v for k, v in os.environ.items() if not k.startswith(("FROGZMQ_", "TORCHELASTIC_"))}
    env |= {"PYTHONPATH": str(ROOT), "FROGZMQ_RUNTIME_DIR": str(machines(1)[0]), "OMP_NUM_THREADS": "1"}
    done = subprocess.run(
        [
            sys.executable,
            "-m",
            "torch.distributed.run",
            "--standalone",
            "--nproc-per-node",
            "2",
            "--max-restarts",
            "1",
            "--monitor-interval",
            "0.1",
            str(tmp_path / "train.py"),
            str(tmp_path / "out"),
        ],
        check=False,
        env=env,
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert done.returncode == 0, done.stderr
    assert sorted(path.name for path in (tmp_path / "out").iterdir()) == ["0 4", "1 4"]
