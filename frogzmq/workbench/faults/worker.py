"""A member in a fault-injection test: a ``Team`` training loop that reports each step and can be slowed."""

from __future__ import annotations

import logging
import time
from array import array
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.utils.data import TensorDataset

from frogzmq.diloco import DiLoCo
from frogzmq.fabric.client.progress import progress
from frogzmq.team.state.checkpoint import Checkpoint
from frogzmq.team.team import Team
from frogzmq.workbench.campaign import workloads
from frogzmq.workbench.faults.records import InnerStep, StepRecord, TrainingConfig

# How long a member pauses inside a backward pass, so that the harness can inject a fault.
FAULT_WINDOW_S = 0.2
ReportEvent = Callable[[str, Any], None]


class _LogForwarder(logging.Handler):
    """Forwards log messages to the harness."""

    def __init__(self, report: ReportEvent) -> None:
        super().__init__()
        self._report = report

    def emit(self, record: logging.LogRecord) -> None:
        self._report("said", record.getMessage())


def train(config: TrainingConfig, host: int, runtime_dir: Path, report: ReportEvent, controls: Any) -> None:
    """Train with gradient averaging in every step.

    ``report(kind, value)`` sends an event to the harness; ``harness.MemberEvent`` lists the kinds.
    ``controls`` is a ``harness.MemberControls``.
    """
    torch.set_num_threads(1)
    logging.getLogger("frogzmq").addHandler(_LogForwarder(report))
    workload = workloads.make_workload(config.workload, seed=0)
    model = workload.model
    samples = min(config.samples, len(workload.train_y))
    sample_rows = torch.arange(samples) * (len(workload.train_y) // samples)
    dataset = TensorDataset(
        workload.train_x[sample_rows], workload.train_y[sample_rows], torch.arange(samples)
    )
    optimizer = torch.optim.Adam(model.parameters(), lr=1e-4)

    def in_backward(_: torch.Tensor) -> None:
        if controls.armed:
            controls.armed = False
            report("backward", None)
            time.sleep(FAULT_WINDOW_S)

    next(model.parameters()).register_hook(in_backward)  # type: ignore[no-untyped-call]
    # This extra parameter has one element per sample. Its gradient is 1/n for each of the n samples in the
    # global batch, so the averaged gradient itself shows which samples contributed.
    tally = model.tally = nn.Parameter(torch.zeros(samples))
    directory = runtime_dir / "checkpoint"
    checkpoint = Checkpoint(directory, steps=config.checkpoint) if config.checkpoint else None
    team = Team(
        model,
        optimizer,
        job="drill",
        nnodes=f"{config.least}:64",
        checkpoint=checkpoint,
        alone=config.alone,
        follow=False,  # the faults must hit members that work
    )
    report("begins", None)
    for x, y, index in team.batches(dataset, config.batch, config.epochs):
        parent_lineage = team.lineage
        time.sleep(len(x) * controls.sample_s)
        while 0 < controls.busy <= team.step:
            time.sleep(0.05)
        loss: Any = nn.functional.cross_entropy(model(x), y) + tally[index].mean()
        loss.backward()
        finished_at = time.monotonic()
        indices = _verified_indices(tally, team.global_indices)
        optimizer.step()
        model.zero_grad()
        if indices:
            record = StepRecord(
                host,
                finished_at,
                team.step + 1,
                team.epoch,
                parent_lineage,
                team.lineage,
                indices,
                samples if team.is_epoch_end else 0,
                len(x),
                len(team.local_batch_sizes),
                workloads.example_module().parameter_hash(model),
            )
            report("turn", record)
    with torch.no_grad():
        report("loss", nn.functional.cross_entropy(model(workload.test_x), workload.test_y).item())


def train_diloco(config: TrainingConfig, report: ReportEvent, controls: Any) -> None:
    """Train with DiLoCo. Each step is padded to the duration set by ``controls``, regardless of CPU load."""
    torch.set_num_threads(1)
    logging.getLogger("frogzmq").addHandler(_LogForwarder(report))
    workload = workloads.make_workload(config.workload, seed=0)
    model = workload.model
    dataset = TensorDataset(workload.train_x, workload.train_y)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    team = Team(model, optimizer, job="drill", exchange=DiLoCo(model, every=30, fragments=4, bits=4))
    for x, y in team.batches(dataset, config.batch, steps=config.inner_steps):
        step_end = time.monotonic() + config.batch * controls.sample_s
        torch.autograd.backward(nn.functional.cross_entropy(model(x), y))
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(max(0.0, step_end - time.monotonic()))
        report("inner", InnerStep((team.epoch, team.indices[0]), progress.waited_s))
    report("parameters", workloads.example_module().parameter_hash(model))
    with torch.no_grad():
        report("loss", nn.functional.cross_entropy(model(workload.test_x), workload.test_y).item())


def _verified_indices(tally: nn.Parameter, global_indices: list[int]) -> array[int]:
    """Check that exactly the expected samples contributed to the gradient, and return them sorted."""
    assert tally.grad is not None
    if global_indices:
        expected = torch.zeros(len(tally)).index_fill_(
            0, torch.tensor(global_indices), 1 / len(global_indices)
        )
        torch.testing.assert_close(tally.grad, expected, rtol=1e-6, atol=0)
    return array("I", sorted(global_indices))
