"""A Trainer's result does not change if a member follows, or is too slow for its first batch."""

from __future__ import annotations

import os
import subprocess
from contextlib import ExitStack, closing
from functools import partial
from importlib.util import find_spec

import pytest
import torch
from support.cli.commands import frogzmq
from support.frameworks import trainers
from support.networks.netns import Lan, netns_unavailable_reason
from support.peers.processes import Fleet
from support.running.waiting import wait_until
from support.team.members import Members, note

from frogzmq.workbench.lab import namespaces

pytestmark = [
    pytest.mark.integration,
    pytest.mark.torch,
    pytest.mark.ecosystem,
    pytest.mark.timeout(400),
    pytest.mark.skipif(not find_spec("peft"), reason="PEFT is not installed"),
]

STEPS = 15
PORT = 29650
ARGUMENTS = {"max_steps": STEPS, "per_device_train_batch_size": 2, "gradient_accumulation_steps": 3}
ARGUMENTS |= {"optim": "sgd", "learning_rate": 0.02, "save_strategy": "no", "report_to": []}
ARGUMENTS |= {"disable_tqdm": True, "use_cpu": True}


def lora_with_a_large_adapter(arguments):
    from peft import LoraConfig, get_peft_model

    model = trainers._model("LlamaForCausalLM", **trainers.TEXT)
    config = LoraConfig(r=256, lora_alpha=256, task_type="CAUSAL_LM", target_modules="all-linear")
    return trainers._language_model(get_peft_model(model, config), arguments)


def train(create, directory, is_member=True, hold_at=None, slow_until=None):
    """Return the change of the trained weights. The file ``slow_until`` ends the first forward pass."""
    from transformers import TrainerCallback

    from frogzmq.integrations.transformers import prepare_trainer

    class Observer(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            note(state.global_step)
            if state.global_step == hold_at:
                wait_until((directory / "continue").exists, "the test")

    def weights():
        return torch.cat(
            [each.detach().flatten() for each in trainer.model.parameters() if each.requires_grad]
        )

    torch.manual_seed(0)
    trainer = create(ARGUMENTS | {"output_dir": os.fspath(directory / str(os.getpid()))})
    trainer.add_callback(Observer)
    if slow_until is not None:
        trainer.model.register_forward_pre_hook(lambda *_: wait_until(slow_until.exists, "the test") and None)
    before = weights()
    (prepare_trainer(trainer) if is_member else trainer).train()
    return weights() - before


def assert_like_stock(members, stock):
    assert [member.error for member in members] == [None] * len(members)
    assert all(torch.equal(member.value, members[0].value) for member in members)
    assert (members[0].value - stock.value).norm() < 1e-3 * stock.value.norm()


@pytest.mark.table("trainers", in_ci=["split"])
@pytest.mark.parametrize("create", [trainers.lora, trainers.loss_function], ids=["split", "whole"])
def test_the_first_step_does_not_wait_for_a_far_slower_member(members, tmp_path, create):
    script = partial(train, create, tmp_path, hold_at=2)
    (stock,) = members.start(partial(train, create, tmp_path, is_member=False), others=0)
    a, b, slow = members.start(script, script, partial(script, slow_until=tmp_path / "continue"), others=2)
    members.collect_until(lambda: 2 in a.notes and 2 in b.notes)
    (tmp_path / "continue").touch()
    members.finish()
    assert "for one of its first batches" in a.log
    assert_like_stock([a, b, slow], stock)


@pytest.fixture
def start_machines(tmp_path):
    """Return a function that starts a script on three machines, of which the last uploads 1 Mbit/s."""
    if netns_unavailable_reason():
        pytest.skip(netns_unavailable_reason())
    with Lan(3) as lan, Fleet(tmp_path) as fleet, ExitStack() as stack:
        shaping = "tc qdisc add dev eth0 root tbf rate 1mbit burst 8kb latency 100ms"
        subprocess.run(namespaces.command_in(lan.name(2), shaping.split()), check=True)
        members = stack.enter_context(closing(Members(tmp_path, tmp_path, frameworks=True)))
        config = f'encryption = "off"\nport = {PORT}\npeers = ["tcp://{lan.address(0)}:{PORT}"]'
        peers = [
            fleet.start(name=name, config=config, before=lan.setns_code(number))
            for number, name in enumerate(["lab1", "lab2", "home"])
        ]

        def start(*scripts):
            for peer, script in zip(peers, scripts, strict=True):
                members.runtime = peer.runtime_dir
                members.start(script, others=2)
            return members, peers[2]

        yield start


@pytest.mark.table("trainers")
@pytest.mark.netns
@pytest.mark.parametrize("are_killed", [False, True], ids=["together", "alone"])
def test_a_follower_ends_with_the_stock_adapter(start_machines, tmp_path, are_killed):
    script = partial(train, lora_with_a_large_adapter, tmp_path)
    working = partial(script, hold_at=STEPS - 2)
    members, home = start_machines(working, working, script)
    a, b, follower = members.all
    (stock,) = members.start(partial(script, is_member=False), others=0)
    members.collect_until(lambda: "as a follower" in follower.log and STEPS - 2 in a.notes)
    assert f"continues with home (pid {follower.pid}) as a follower" in a.log
    wait_until(lambda: "is following: The link adds" in frogzmq(home.runtime_dir, "peek", "--once"), "peek")
    if are_killed:
        a.process.kill()
        b.process.kill()
    else:
        (tmp_path / "continue").touch()
    members.finish()
    assert ("This follower continues from its own step" in follower.log) == are_killed
    assert_like_stock([follower] if are_killed else [a, b, follower], stock)
