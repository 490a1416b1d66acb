"""frogzmq works without ``os.pidfd_open``, which conda-forge's Python builds lack."""

from __future__ import annotations

import pytest
from support.installation.accounts import Account, is_running
from support.running.waiting import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.linux]

LAUNCHER = "import subprocess, sys; subprocess.run([sys.executable, '-c', sys.argv[1]])"
RANK = "import os, time, frogzmq; client = frogzmq.Client(); print(os.getpid(), flush=True); time.sleep(600)"


def without_pidfd(user: Account) -> dict[str, str]:
    site = user.root / "site"
    site.mkdir()
    (site / "sitecustomize.py").write_text("import os\nvars(os).pop('pidfd_open', None)\n")
    return user.login | {"PYTHONPATH": f"{site}:{user.login['PYTHONPATH']}"}


def test_a_job_runs(user: Account) -> None:
    assert "REPORT" in user.frogzmq(without_pidfd(user), "run", "report.py")


def test_torchrun_worker_still_exits_with_its_launcher(user: Account) -> None:
    launcher = user.python(without_pidfd(user) | {"TORCHELASTIC_RUN_ID": "job"}, "-c", LAUNCHER, RANK)
    rank = int(launcher.stdout.readline())
    launcher.kill()
    wait_until(lambda: not is_running(rank), "the rank to exit")
