"""Under ``--as-backend``, ``load_best_model_at_end`` works on machines that share no disk."""

from __future__ import annotations

import json
from importlib.util import find_spec

import pytest

pytestmark = [
    pytest.mark.integration,
    pytest.mark.ecosystem,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not find_spec("transformers"), reason="needs Transformers"),
]

# Each rank poses as a worker with its own disk. The model overfits, so its last weights are not the best.
PROGRAM = """
import json, os, torch
from transformers import Trainer, TrainingArguments

job = os.path.abspath(f"machine{os.environ['RANK']}/job")
os.makedirs(job)
os.chdir(job)
torch.distributed.init_process_group("gloo")
os.environ.update(FROGZMQ_WORKER_JOB=job, LOCAL_RANK="0", LOCAL_WORLD_SIZE="1")

class Model(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": (super().forward(x)[:, 0] - labels).square().mean()}

torch.manual_seed(0)
scores = {}
for directory in ("inside", "../outside"):
    each_epoch = {"eval_strategy": "epoch", "save_strategy": "epoch"}
    arguments = TrainingArguments(directory, learning_rate=0.1, load_best_model_at_end=True, **each_epoch)
    rows = {label: [{"x": torch.ones(2), "labels": float(label)}] * 16 for label in (5, -5)}
    trainer = Trainer(Model(2, 1), arguments, train_dataset=rows[5], eval_dataset=rows[-5])
    trainer.train()
    scores[directory] = trainer.evaluate()["eval_loss"] - trainer.state.best_metric
json.dump(scores, open("scores.json", "w"))
"""


def test_each_machine_loads_the_best_model(frogzmq, tmp_path):
    (tmp_path / "train.py").write_text(PROGRAM)
    frogzmq("run", "--as-backend", "--nproc-per-node", "2", "train.py").finish()
    for machine in range(2):
        errors = json.loads((tmp_path / f"machine{machine}/job/scores.json").read_text())
        assert errors == {"inside": 0, "../outside": 0}
