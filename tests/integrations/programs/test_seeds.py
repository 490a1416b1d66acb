"""The members of ``--team`` start with the same seeds."""

from __future__ import annotations

import json
import random

import numpy as np
import pytest
import torch

pytestmark = pytest.mark.torch

PROGRAM = """
import json, multiprocessing, os, random, subprocess, sys

def draw():
    import numpy
    return [random.random(), numpy.random.random()]

def put(queue):
    queue.put(draw())

def in_process(method):
    context = multiprocessing.get_context(method)
    queue = context.Queue()
    context.Process(target=put, args=(queue,)).start()
    return queue.get()

if __name__ == "__main__":
    rank = os.environ["LOCAL_RANK"]
    pools = [in_process(method) for method in ("fork", "spawn", "forkserver") for _ in range(2)]
    scripts = [json.loads(subprocess.check_output([sys.executable, "child.py"])) for _ in range(2)]
    found = {"main": draw(), "pools": pools, "scripts": scripts, "set": list(set("abcdefghijkl"))}
    random.seed(99)
    import torch
    assert not torch.distributed.is_torchelastic_launched()
    found |= {"own": random.random(), "torch": torch.rand(()).item()}
    json.dump(found, open(f"{rank}.json", "w"))
"""


@pytest.mark.integration
@pytest.mark.linux
def test_members_draw_the_same_numbers_but_the_processes_of_a_pool_do_not(frogzmq, tmp_path):
    (tmp_path / "train.py").write_text(PROGRAM)
    (tmp_path / "child.py").write_text("import train\nprint(train.draw())")
    text = frogzmq("run", "--team", "--seed", "7", "--nproc-per-node", "2", "train.py").finish()
    assert text.count("The seed is 7") == 1
    found, other = (json.loads((tmp_path / f"{rank}.json").read_text()) for rank in range(2))
    assert found == other
    assert (
        found["main"] == found["scripts"][0] == [random.Random(7).random(), np.random.RandomState(7).rand()]
    )
    assert found["torch"] == torch.rand((), generator=torch.Generator().manual_seed(7)).item()
    assert found["own"] == random.Random(99).random()
    assert len(np.unique(found["pools"] + found["scripts"])) == 16
