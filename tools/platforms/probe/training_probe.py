"""A Trainer callback that records a program's training, and holds its steps until events have happened.

``PROBE_DIRECTORY`` names the directory for the records. Its ``holds.json`` maps steps to events.
"""

from __future__ import annotations

import gc
import json
import os
import time
from pathlib import Path

import numpy as np
import torch
from transformers import TrainerCallback

POLL_INTERVAL_S = 0.05


def team_member():
    """Return this process's ``TeamMember``. A team has no public view of members that are about to join."""
    from frogzmq.team.member import TeamMember

    [member] = [candidate for candidate in gc.get_objects() if type(candidate) is TeamMember]
    return member


def has_teammate(member) -> bool:
    """Return whether another member works, or is so far that the next step will wait for it."""
    from frogzmq.fabric.wire.messages.heartbeats import TeamPhase
    from frogzmq.team.protocol.roster import ACTIVE_PHASES

    with member._driver.lock:
        return bool(member._machine.roster.teammates(TeamPhase.READY, *ACTIVE_PHASES))


def is_stopping(member) -> bool:
    from frogzmq.fabric.wire.messages.heartbeats import StopRequest

    return member.stop_request == StopRequest.PAUSE


HAS_HAPPENED = {"teammate": has_teammate, "stop": is_stopping, "kill": lambda member: False}


class Probe(TrainerCallback):
    """Writes ``events.jsonl``, and the trainable weights after N steps to ``N.npy``."""

    def __init__(self) -> None:
        self._directory = Path(os.environ["PROBE_DIRECTORY"])
        self._holds = json.loads((self._directory / "holds.json").read_text())
        self._member = None
        self._tokens = 0

    def _record(self, event: str, step: int, **values: object) -> None:
        with open(self._directory / "events.jsonl", "a") as file:
            file.write(json.dumps({"event": event, "step": step, **values}) + "\n")

    def _save_weights(self, model, step: int) -> None:
        trainable = [weight.detach().flatten() for weight in model.parameters() if weight.requires_grad]
        np.save(self._directory / f"{step}.npy", torch.cat(trainable).double().numpy())

    def _count_tokens(self, embedding, inputs) -> None:
        if embedding.training and torch.is_grad_enabled():
            self._tokens += inputs[0].numel()

    def on_train_begin(self, args, state, control, model, **kwargs):
        model.get_input_embeddings().register_forward_pre_hook(self._count_tokens)
        self._save_weights(model, state.global_step)
        self._record("train_begin", state.global_step, pid=os.getpid())
        if self._holds:
            self._member = team_member()

    def on_step_begin(self, args, state, control, **kwargs):
        self._record("step_begin", state.global_step)
        self._tokens = 0
        if event := self._holds.get(str(state.global_step)):
            while not HAS_HAPPENED[event](self._member):
                time.sleep(POLL_INTERVAL_S)

    def on_step_end(self, args, state, control, model, **kwargs):
        self._save_weights(model, state.global_step)
        self._record("step_end", state.global_step, tokens=self._tokens)

    def on_evaluate(self, args, state, control, metrics, **kwargs):
        self._record("evaluation", state.global_step, loss=metrics["eval_loss"])
