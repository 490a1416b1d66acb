"""A run that commit 927c0397 (version 0.13.0) has stopped continues by its command, in its order of samples.

``stored/927c0397/checkpoint`` is from ``STOP_AT=3 python train.py 0.1``, without the lock file.
"""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from support.peers.processes import Fleet, _environment

UNINTERRUPTED = [0.1602826, -0.3264138, 0.0664956]  # the parameters that this version has reached


@pytest.mark.integration
def test_it_outlasts_another_command_and_reaches_the_parameters_of_an_uninterrupted_run(tmp_path):
    project = shutil.copytree(Path(__file__).parents[1] / "stored" / "927c0397", tmp_path / "project")
    with Fleet(tmp_path) as fleet:
        env = _environment(fleet.start().runtime_dir) | {"OMP_NUM_THREADS": "1"}
        other, resumed = (
            json.loads(subprocess.check_output([sys.executable, "train.py", rate], cwd=project, env=env))
            for rate in ("0.2", "0.1")
        )
    assert list(other["samples"]) == list("01234567")
    assert list(resumed["samples"]) == list("34567")
    assert resumed["parameters"] == pytest.approx(UNINTERRUPTED, abs=1e-5)
    assert resumed["samples"]["4"] != other["samples"]["4"], "A new run takes its order from its seed."
