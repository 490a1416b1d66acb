"""``frogzmq jobs`` shows the step, loss and metrics that a script on a real worker saw itself."""

import json
import re
from pathlib import Path

import pytest
from support.running.waiting import wait_until
from support.workers.real_workers import Cluster

from frogzmq.fabric.wire.metrics import EVALUATION_LOSSES, encode_value
from frogzmq.fleet.remote.launcher.history import History

pytestmark = pytest.mark.integration

PREAMBLE = """
import json, os, pathlib, sys, time, torch, frogzmq
torch.manual_seed(0)
data = torch.utils.data.TensorDataset(torch.randn(16, 3), torch.randn(16, 1))
model = torch.nn.Linear(3, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)

def saw(step, **metrics):
    print("saw", json.dumps([step, metrics]), flush=True)

def update(team, x, y, offset=0.0):
    team.backward((model(x) - y).square().mean() + offset)
    optimizer.step()
    optimizer.zero_grad()
"""
SCRIPTS = {
    "two members, forked loaders, 33 metrics and a final evaluation": """
team = frogzmq.Team(model, optimizer)
names = [f"{number:02}" + "é" * 62 for number in range(31)]
for x, y in team.batches(data, 4, steps=8, num_workers=1):
    team.log(**dict.fromkeys(names, team.step / 4))
    update(team, x, y)
    seen = dict(team.metrics, loss=team.loss)
if team.is_leader:
    team.log(eval_loss=0.125)
    saw(team.step, **seen, eval_loss=0.125)
""",
    "a NaN loss and a failure": """
team = frogzmq.Team(model, optimizer)
for x, y in team.batches(data, 4, steps=70):
    update(team, x, y, float("nan") if team.step == 6 else 0.0)
    saw(team.step + 1, loss=team.loss)
    if team.loss != team.loss:
        raise RuntimeError("diverged")
""",
    "gradients that have diverged": """
team = frogzmq.Team(model, optimizer)
for x, y in team.batches(data, 4, steps=8):
    update(team, x * (float("inf") if team.step >= 5 else 1.0), y)
    loss = team.loss
assert loss != loss
saw(team.step, loss=loss)
""",
    "DiLoCo": """
from frogzmq.diloco import DiLoCo
team = frogzmq.Team(model, optimizer, exchange=DiLoCo(model, every=4))
for x, y in team.batches(data, 4, steps=12):
    update(team, x, y)
    loss = team.loss
saw(team.step, loss=loss)
""",
    "DDP and a failure": """
torch.distributed.init_process_group("frogzmq")
ddp = torch.nn.parallel.DistributedDataParallel(model)
for step in range(9):
    ddp(data.tensors[0]).sum().backward()
saw(9)
raise RuntimeError("failed")
""",
}
ENDLESS = """
team = frogzmq.Team(model, optimizer, checkpoint="out")
for x, y in team.batches(data, 4, steps=10**9):
    update(team, x, y)
    saw(team.step + 1, loss=team.loss)
    time.sleep(team.step / 100)  # The test would time out before step 256, where points are merged.
"""
FRAMEWORKS = {
    "transformers": """
import transformers
from frogzmq.integrations.transformers import prepare_trainer

class Model(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": (super().forward(x) - labels).square().mean(), "logits": x}

rows = [{"x": x, "labels": y} for x, y in data]
args = transformers.TrainingArguments(
    "out", max_steps=4, logging_steps=1, eval_strategy="steps", eval_steps=2, report_to=[], disable_tqdm=True,
    save_steps=2, load_best_model_at_end=True, metric_for_best_model="score",
)
score = lambda _: {"score": 1 / trainer.state.global_step}
trainer = prepare_trainer(
    transformers.Trainer(Model(3, 1), args, train_dataset=rows, eval_dataset=rows, compute_metrics=score)
)
trainer.train()
last = {name: value for entry in trainer.state.log_history for name, value in entry.items()}
saw(trainer.state.global_step, loss=last["loss"], evaluation=last["eval_loss"])
""",
    "lightning": """
import lightning
from frogzmq.integrations.lightning import TeamStrategy

class Model(lightning.LightningModule):
    def training_step(self, batch):
        self.last = (self.model(batch[0]) - batch[1]).square().mean()
        return self.last

    def validation_step(self, batch):
        self.log("eval_score", 1 / max(self.global_step, 1))
        self.log("val_loss", (self.model(batch[0]) - batch[1]).square().mean())

    def configure_optimizers(self):
        return optimizer

module, loader = Model(), torch.utils.data.DataLoader(data, 8)
module.model = model
keep = lambda name: lightning.pytorch.callbacks.ModelCheckpoint(name, monitor=name, mode="max")
trainer = lightning.Trainer(
    strategy=TeamStrategy(), max_epochs=2, logger=False, enable_progress_bar=False,
    callbacks=[keep("step"), keep("eval_score"), keep("val_loss")],
)
trainer.fit(module, loader, loader)
saw(trainer.global_step, loss=module.last.item(), evaluation=trainer.callback_metrics["val_loss"].item())
""",
}


@pytest.fixture(scope="module")
def machines(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("metrics"), "laptop", "a") as cluster:
        cluster.machines[1].start_worker("--allow", "laptop")
        yield cluster.machines


class Run:
    def __init__(self, laptop, directory, script, *options):
        self.laptop = laptop
        Path(directory, "train.py").write_text(PREAMBLE + script, encoding="utf-8")
        with pytest.MonkeyPatch.context() as monkeypatch:
            monkeypatch.chdir(directory)
            self.name = laptop.frogzmq("run", "--on", "a", "--detach", *options, "train.py").strip()

    def wait_for(self, *states):
        def reached():
            [row] = json.loads(self.laptop.frogzmq("jobs", "--json", self.name))["jobs"]
            return row if row["state"] in states else None

        return wait_until(reached, self.log)

    def log(self):
        return self.laptop.frogzmq("logs", self.name)

    def stored(self):
        """Return the ``(step, metrics)`` that the script has printed, and the history's loss curve."""
        history = History(self.laptop.runtime_dir)
        [run] = [run for run in history.runs() if run.info.full_name == self.name]
        [machine] = run.statuses
        seen = list(map(json.loads, re.findall(r"saw (\[.*\])", self.log())))
        return seen, history.metrics(run.info, machine).curves.get("loss", [])


FIRST_CASE, *OTHER_CASES = SCRIPTS


@pytest.mark.parametrize(
    "case", [FIRST_CASE, *(pytest.param(case, marks=pytest.mark.soak) for case in OTHER_CASES)]
)
def test_the_last_values_are_those_that_the_script_saw(machines, tmp_path, case):
    run = Run(machines[0], tmp_path, SCRIPTS[case], "--nproc-per-node", "2" if "two" in case else "1")
    row = run.wait_for("finished", "failed")
    step, metrics = run.stored()[0][-1]
    assert row["state"] == ("failed" if "failure" in case else "finished")
    assert row["step"] == step
    assert row["metrics"] == pytest.approx({name: encode_value(value) for name, value in metrics.items()})
    assert row["loss"] == row["metrics"].get("loss")


@pytest.mark.table("queue")
def test_the_curve_continues_after_a_pause_and_ends_where_the_job_was_stopped(machines, tmp_path):
    laptop, a = machines
    run = Run(laptop, tmp_path, ENDLESS)
    wait_until(lambda: run.wait_for("running")["step"])
    a.frogzmq("worker", "pause")
    wait_until(lambda: laptop.status(a).jobs[0].state == "paused")
    paused_at = run.wait_for("paused")["step"]
    a.frogzmq("worker", "resume")
    wait_until(lambda: run.wait_for("running")["step"] > paused_at)
    laptop.frogzmq("stop", run.name)
    row = run.wait_for("stopped")
    seen, curve = run.stored()
    assert "Loaded the checkpoint for step" in run.log()
    assert (row["step"], row["metrics"]) == tuple(seen[-1])
    expected = [(step, metrics["loss"], 1) for step, metrics in seen]
    assert curve == expected


@pytest.mark.table("trainers")
@pytest.mark.ecosystem
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_frameworks_report_their_step_losses_and_best_model(machines, tmp_path, framework):
    pytest.importorskip(framework)
    run = Run(machines[0], tmp_path, FRAMEWORKS[framework])
    row = run.wait_for("finished", "failed")
    step, metrics = run.stored()[0][-1]
    assert (row["step"], row["loss"]) == (step, pytest.approx(metrics["loss"], abs=1e-4))
    reported = [value for name, value in row["metrics"].items() if name in EVALUATION_LOSSES]
    assert reported == [pytest.approx(metrics["evaluation"])]
    assert ("learning_rate" in row["metrics"]) == (framework == "transformers")
    best = row["best"]
    assert (best["metric"], best["greater_is_better"], best["step"]) == ("eval_score", True, 2)
    assert (best["metrics"].pop("eval_score"), row["metrics"]["eval_score"]) == (0.5, 0.25)
    [earlier_loss] = best["metrics"].values()
    assert earlier_loss > metrics["evaluation"]
