"""The part ``finetune``: the README's fine-tune, alone and in a team, and its ``trl sft`` command."""

import json
import re
import signal
import sys
from collections.abc import Sequence
from pathlib import Path

from gpu_machine import ROOT
from gpu_running import Failed, Part, Program, Workspace, require

# These are fractions of the amount by which the loss falls. The samples of a lost member are rescheduled, so
# later steps have other batches than those of one process.
TOLERANCE_BEFORE_THE_KILL = 0.02
TOLERANCE_AT_THE_END = 0.2
CHATS = 96


def prepare_model(workspace: Workspace) -> str:
    """Put a model into the workspace's directory ``model``, and return a sentence about it."""
    require("accelerate", "datasets", "peft", "transformers", "trl")
    script = Path(__file__).with_name("gpu_language_model.py")
    size = "full" if workspace.part.machine.gpu else "tiny"
    output = workspace.finish(workspace.start(sys.executable, script, size, "model"))
    return output.splitlines()[-1]


def start_example(workspace: Workspace, name: str) -> Program:
    """Start the example in the directory ``name``. Processes in one directory form a team."""
    (workspace.directory / name).mkdir(exist_ok=True)
    arguments = [ROOT / "examples/finetune_lora.py", ROOT / "LICENSE", "--model", "../model"]
    return workspace.start(sys.executable, *arguments, cwd=workspace.directory / name, HF_HUB_OFFLINE="1")


def training_losses(workspace: Workspace, program: Program, output_dir: str) -> list[float]:
    """Wait for a run, and return its logged losses. It must have learned, and used the right device."""
    output = workspace.finish(program)
    if ("This member trains on the CPU" in output) == bool(workspace.part.machine.gpu):
        raise Failed(f"It did not train on the device {workspace.part.machine.device}.")
    directory = workspace.directory / output_dir
    if not (directory / "adapter_model.safetensors").exists():
        raise Failed("It saved no adapter.")
    states = [json.loads(path.read_text()) for path in directory.glob("checkpoint-*/trainer_state.json")]
    history = max(states, key=lambda state: state["global_step"])["log_history"]
    losses = [entry["loss"] for entry in history if "loss" in entry]
    if not losses[-1] < losses[0]:
        raise Failed(f"The loss did not fall: {losses}.")
    return losses


def describe(losses: Sequence[float]) -> str:
    return f"The loss fell from {losses[0]:.3f} to {losses[-1]:.3f}."


def run_alone(workspace: Workspace) -> str:
    model = prepare_model(workspace)
    losses = training_losses(workspace, start_example(workspace, "alone"), "alone/lora-run")
    return f"{describe(losses)} {model}"


def wait_for_output(workspace: Workspace, members: Sequence[Program], pattern: str, event: str) -> Program:
    """Return the first member whose output has ``pattern``."""

    def matching() -> list[Program]:
        return [member for member in members if re.search(pattern, member.output, re.DOTALL)]

    workspace.wait_until(lambda: matching() or any(member.has_exited for member in members), event)
    if not matching():
        raise Failed(f"A member exited before {event}.")
    return matching()[0]


def run_team(workspace: Workspace) -> str:
    model = prepare_model(workspace)
    reference = start_example(workspace, "alone")
    members = [start_example(workspace, "team") for _ in range(2)]
    # A GPU could finish the run while the slower member is still starting.
    faster = wait_for_output(workspace, members, "Before: ", "a member was ready")
    faster.process.send_signal(signal.SIGSTOP)
    wait_for_output(workspace, [m for m in members if m is not faster], "Before: ", "both were ready")
    faster.process.send_signal(signal.SIGCONT)

    victim = wait_for_output(workspace, members, "joined at.*joined at.*'loss'", "both trained together")
    victim.process.kill()
    (survivor,) = [member for member in members if member is not victim]
    losses = training_losses(workspace, survivor, "team/lora-run")
    departure = re.search(rf"\(pid {victim.process.pid}\) was lost at step (\d+)", survivor.output)
    if not departure:
        raise Failed("The survivor did not report the member that was killed.")
    expected = training_losses(workspace, reference, "alone/lora-run")
    first, *_, last = [abs(ours - theirs) for ours, theirs in zip(losses, expected, strict=True)]
    fall = expected[0] - expected[-1]
    if not (first < TOLERANCE_BEFORE_THE_KILL * fall and last < TOLERANCE_AT_THE_END * fall):
        raise Failed(f"The team's losses are {losses}, but those of one process are {expected}.")
    return (
        f"{describe(losses)} A member was killed at step {departure[1]}. One process ends at "
        f"{expected[-1]:.3f}. {model}"
    )


def run_trl(workspace: Workspace) -> str:
    model = prepare_model(workspace)
    (workspace.directory / "data").mkdir()
    with (workspace.directory / "data/train.jsonl").open("w") as file:
        for number in range(CHATS):
            question = {"role": "user", "content": f"What is twice {number}?"}
            answer = {"role": "assistant", "content": f"Twice {number} is {2 * number}."}
            print(json.dumps({"messages": [question, answer]}), file=file)
    # This is the README's command on one machine. The default learning rate would hardly change the loss.
    command = (
        "frogzmq run --team --nproc-per-node 1 trl sft --output_dir out --dataset_name data --use_peft "
        "--model_name_or_path model --bf16 false --learning_rate 1e-3"
    )
    program = workspace.start(sys.executable, "-m", *command.split(), HF_HUB_OFFLINE="1")
    return f"{describe(training_losses(workspace, program, 'out'))} {model}"


CASES = {"fine-tune alone": run_alone, "fine-tune, losing a member": run_team, "trl sft": run_trl}


def run(part: Part, cases: Sequence[str]) -> None:
    part.run_together({name: CASES[name] for name in cases})
