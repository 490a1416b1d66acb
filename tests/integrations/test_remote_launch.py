"""The README's remote fine-tuning, with the commands that a user types, on four machines in namespaces."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest
from support.networks.netns import Lan, netns_unavailable_reason
from support.peers.processes import ROOT, Fleet, _environment
from support.running.waiting import wait_until

pytestmark = [pytest.mark.ecosystem, pytest.mark.netns, pytest.mark.soak, pytest.mark.timeout(900)]

NAMES = ("laptop", "desk", "lab1", "lab2")
MODEL = "tests/tiny"
BATCH_SIZE = 8  # of the example
WAIT_S = 300.0


def cache_tiny_model(hf_home: Path) -> None:
    """Put a model into a Hugging Face cache, as a download would."""
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

    repository = hf_home / "hub" / f"models--{MODEL.replace('/', '--')}"
    revision = "1" * 40
    (repository / "refs").mkdir(parents=True)
    (repository / "refs" / "main").write_text(revision)
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=32, pad_token_id=0, eos_token_id=1, **sizes))
    words = Tokenizer(models.WordLevel({f"w{index}": index for index in range(32)}, unk_token="w1"))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    for part in (model, PreTrainedTokenizerFast(tokenizer_object=words, pad_token="w0", eos_token="w1")):
        part.save_pretrained(repository / "snapshots" / revision)


class Machines:
    """Runs commands on the machines. Each has a separate home directory, and none reaches the internet."""

    def __init__(self, lan: Lan, fleet: Fleet, stack: ExitStack) -> None:
        self._lan = lan
        self._stack = stack
        self._directory = fleet.directory
        self.peers = [fleet.start(name=name, before=lan.setns_code(i)) for i, name in enumerate(NAMES)]
        for name in NAMES:
            self.project(name).mkdir(parents=True)

    def project(self, name: str) -> Path:
        return self._directory / name / "project"

    def start(self, name: str, *arguments: str) -> tuple[subprocess.Popen[bytes], Path]:
        number = NAMES.index(name)
        env = _environment(self.peers[number].runtime_dir)
        env = {key: value for key, value in env.items() if not key.startswith("HF_")}
        env |= {"HF_HOME": os.fspath(self._directory / name / "hf"), "OMP_NUM_THREADS": "1", "COLUMNS": "200"}
        log = self._directory / f"{name}-{arguments[0]}-{time.monotonic_ns()}.log"
        with log.open("wb") as output:
            process = subprocess.Popen(
                self._lan.command(number, [sys.executable, "-m", "frogzmq", *arguments]),
                cwd=self.project(name),
                env=env,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
            )
        self._stack.callback(self._end, process, log)
        return process, log

    @staticmethod
    def _end(process: subprocess.Popen[bytes], log: Path) -> None:
        process.terminate()
        try:
            process.wait(60)
        finally:
            process.kill()
            print(f"--- {log.name}\n{log.read_text(errors='replace')[-3000:]}")

    def run(self, name: str, *arguments: str) -> str:
        process, log = self.start(name, *arguments)
        assert process.wait(WAIT_S) == 0
        return log.read_text()

    def wait_for_worker(self, name: str) -> None:
        wait_until(lambda: self.start(name, "worker", "status")[0].wait(WAIT_S) == 0)

    def wait_until_training(self, *names: str) -> None:
        """Wait until exactly these machines share each batch, and then for three more steps."""

        def step() -> int:
            rows = [row for row in self.peers[0].peek()["teams"] if row["phase"] == "training"]
            shares = {row["machine"]: row["share"] for row in rows if row["share"]}
            is_one_team = shares.keys() == set(names) and sum(shares.values()) == BATCH_SIZE
            return min(row["step"] for row in rows) if is_one_team else 0

        first = wait_until(step, lambda: f"steps: {self.peers[0].peek()['teams']}", WAIT_S)
        wait_until(lambda: step() >= first + 3, lambda: f"steps: {self.peers[0].peek()['teams']}", WAIT_S)


def test_finetuning_on_four_machines_survives_a_pause_and_a_killed_launcher(tmp_path):
    if reason := netns_unavailable_reason():
        pytest.skip(reason)
    pytest.importorskip("trl")
    from frogzmq.integrations.adapter_record import read_record

    with Lan(4) as lan, Fleet(tmp_path) as fleet, ExitStack() as stack:
        machines = Machines(lan, fleet, stack)
        project = machines.project("laptop")
        cache_tiny_model(project.parent / "hf")
        for pattern in ("finetune_lora.py", "training_data.py", "data_*.py"):
            for path in (ROOT / "examples").glob(pattern):
                shutil.copy(path, project)
        paragraphs = [" ".join(f"w{2 + (start + i) % 30}" for i in range(8)) for start in range(40)]
        (project / "text.txt").write_text("\n\n".join(paragraphs))
        for name in NAMES[1:]:
            token = re.search(r"frog-\S+", machines.run("laptop", "invite"))[0]
            machines.run(name, "join", token)
        for name in NAMES:
            machines.start(name, "worker", "--allow", "laptop")
        for name in NAMES:
            machines.wait_for_worker(name)

        launch = ["run", "--on", "all", "--share", f"hf:{MODEL}", "--output", "lora-run"]
        script = ["finetune_lora.py", "text.txt", "--model", MODEL, "--steps", "1000000", "--max-length", "9"]
        launcher, _ = machines.start("laptop", *launch, *script)
        machines.wait_until_training(*NAMES)
        machines.run("lab1", "worker", "pause")
        machines.wait_until_training("laptop", "desk", "lab2")
        launcher.send_signal(signal.SIGKILL)
        machines.run("lab1", "worker", "resume")
        follower, log = machines.start("laptop", "logs", "-f", "finetune_lora.py")
        machines.wait_until_training(*NAMES)
        machines.run("laptop", "stop", "finetune_lora.py")

        assert follower.wait(WAIT_S) == 130
        assert all(f"[{name}" in log.read_text() for name in NAMES)
        assert (project / "lora-run" / "adapter_model.safetensors").is_file()
        assert read_record(project / "lora-run") is not None  # the merge needs the one of these weights
        assert not any(any(machines.project(name).iterdir()) for name in NAMES[1:])
        machines.run("lab2", "checkpoint", "export", "finetune_lora.py", "weights.safetensors")
        assert b"lora_A" in (machines.project("lab2") / "weights.safetensors").read_bytes()
