"""What a queued launch says about shell commands in a sweep, and about the number of processes."""

import pytest
from support.workers.launches import A, B, C

from frogzmq.fabric.wire.launch import Device, JobSpec, SweepLine, WorkerStatus
from frogzmq.fleet.remote.launcher.machines import Absence, Cause
from frogzmq.fleet.remote.launcher.preflight import check_processes
from frogzmq.fleet.remote.launcher.sweep_file import read_sweep


def shell_warnings(tmp_path, text):
    (tmp_path / "rates.txt").write_text(text)
    warnings = []
    read_sweep(tmp_path / "rates.txt", "rates.txt", "src/train.py", warnings.append)
    return warnings


@pytest.mark.parametrize(
    ("line", "shown"),
    [
        ("python train.py --lr 1", "python"),
        (".venv/bin/python3.12 -m train", "python3.12"),
        ("./train.py --lr 1", "train.py"),
        ("torchrun --standalone train.py", "torchrun"),
        ("CUDA_VISIBLE_DEVICES=0 --lr 1", "CUDA_VISIBLE_DEVICES="),
        ("HF_TOKEN=secret --lr 1", "HF_TOKEN="),
        ("SEED=1 python train.py", "python"),
        ("--lr 1 > log", ">"),
        ("--lr 1 2>&1", "2>"),
        ("--lr 1 && echo done", "&&"),
        ("--lr 1 | tee log", "|"),
        ("--lr 1 &", "&"),
        ("--lr 1&", "&"),
        ("--lr $RATE", "$RATE"),
        ("--data=${HOME}/data", "${HOME}"),
        ("--name $(date)", "$("),
    ],
)
def test_shell_syntax_gets_a_warning(tmp_path, line, shown):
    [warning] = shell_warnings(tmp_path, line)
    assert f"shell commands: 1 (`{shown}`)." in warning


@pytest.mark.parametrize(
    "line",
    [
        "lr=0.1 +model.depth=2 ~dropout",
        "BATCH_SIZE=32 SOLVER.LR 0.1",
        "name=${model.name}-${lr} dir=${oc.env:HOME}",
        "data=corpora/python",
        "--language python --copy train.py",
        "fit --lr 1",
        "'python' --lr 1",
        """--prompt 'a > b && c' --separator "|" --text="$HOME" '&'""",
        "--layers q|v$ --token <eos> --team R&D",
        "--lr 1  # python train.py > log",
    ],
)
def test_ordinary_arguments_get_no_warning(tmp_path, line):
    assert shell_warnings(tmp_path, line) == []


def test_many_shell_commands_get_one_short_warning(tmp_path):
    [warning] = shell_warnings(tmp_path, "# rates\n--lr 1\n\n" + "python train.py\n" * 100)
    assert "commands: 4 (`python`), 5 (`python`)" in warning
    assert "and 95 more" in warning


def process_notes(**fields):
    answers = {C: Absence(Cause.OFFLINE)}
    for machine, gpus in ((A, 1), (B, 4)):
        answers[machine] = WorkerStatus(name=machine.name, jobs=[], devices=[Device(name="GPU")] * gpus)
    fields.setdefault("workers", [A.peer, B.peer, C.peer])
    notes = []
    check_processes(JobSpec.model_construct(**fields), answers, notes.append)
    return notes


def test_several_processes_are_announced_with_the_options():
    [note] = process_notes(sweep=SweepLine(id="1" * 32, name="rates.txt", line=1))
    assert note.startswith("Each line runs as several processes, one per GPU: 4 on b.")
    assert "--gpus 1" in note
    assert "--nproc-per-node 1" in note
    assert process_notes(gpus=2)[0].startswith("The job runs as several processes, one per GPU: 2 on b.")


@pytest.mark.parametrize(
    "fields",
    [{"gpus": 1}, {"nproc": 1}, {"nproc": 4}, {"env": {"CUDA_VISIBLE_DEVICES": "0"}}, {"workers": [A.peer]}],
)
def test_one_process_or_a_chosen_number_is_not_announced(fields):
    assert process_notes(**fields) == []
