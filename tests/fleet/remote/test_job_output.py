"""What ``frogzmq run --on`` shows of a job's output and of its end, on a terminal and in a pipe."""

import math
import random
import re
import sys
from contextlib import closing

import pytest
from support.cli.screens import Window
from support.workers.launches import A, B, SupervisedJob, status

from frogzmq.cli.jobs.display import JobDisplay
from frogzmq.cli.jobs.team_output import HOLD_S, MAX_HELD_LINES, OutputMerger
from frogzmq.fabric.wire.launch import JobState
from frogzmq.fleet.local import output
from frogzmq.fleet.local.bar_records import BarExtractor, encode_bars, encode_snapshots
from frogzmq.fleet.local.screen import RankScreen, Row
from frogzmq.fleet.remote.launcher.session.summary import summarize


def merger_of(*machines):
    merger = OutputMerger()
    merger.expected = set(machines)
    return merger


def merge(*lines, machines="ab"):
    """Each line begins with its machine's name and a space."""
    merger, shown = merger_of(*machines), []
    for line in lines:
        merger.add(line[0], line[2:], 0.0)
        shown += merger.take(0.0)
    return shown + merger.take(math.inf)


def bar(step, description=""):
    return f"[0] {description}{10 * step:3}%|{'#' * step:10}| {step}/10 [00:0{step}<00:09, 1.00it/s]"


# ---------------------------------------------------------------------------------------------- lines
@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("{'loss': '3.272'}", "{'loss': '3.272'}"),
        ("{'eval_loss': '2.7', 'eval_runtime': '2.447'}", "{'eval_loss': '2.7', 'eval_runtime': '2.465'}"),
        (
            "Map: 100%|#| 3/3 [00:00<00:00, 491.50 examples/s]",
            "Map: 100%|#| 3/3 [00:01<00:00, 5.25 examples/s]",
        ),
        ("2026-01-05 10:00:01,123 INFO loss 0.5", "2026-01-05 10:00:02,007 INFO loss 0.5"),
    ],
)
def test_a_line_that_differs_only_in_timings_is_shown_once(first, second):
    assert merge(f"a [0] {first}", f"b [0] {second}") == [f"[all] {first}"]


@pytest.mark.parametrize(
    "text",
    [
        "loss {}",
        "{{'eval_loss': '{}', 'eval_runtime': '1'}}",
        "cuda:{} at 10:00:01",
        "tensor([1, {}, 3])",
        "100%|##| 5/5 [00:04<00:00, 1.2it/s, loss={}]",
    ],
)
def test_any_other_difference_is_shown(text):
    first, second = text.format(1), text.format(2)
    assert merge(f"a [0] {first}", f"b [0] {second}") == [f"[a] [0] {first}", f"[b] [0] {second}"]


def test_a_line_names_the_processes_that_printed_it():
    assert merge("a [0] x", "c [0] x", machines="abc") == ["[a, c] x"]
    assert merge("a frogzmq: note", "b frogzmq: note") == ["[all] frogzmq: note"]
    everyone = ["a [0] x", "a [1] x", "b [2] x", "b [3] x"]
    assert merge(*everyone[::2], *everyone[1::2])[-1] == "[all] [1, 3] x"  # before they were known
    started = [f"{line}{rank}" for rank, line in enumerate(everyone)]
    assert merge(*started, *everyone, "a [0] y", "b [2] y")[4:] == ["[all] x", "[all] [0, 2] y"]


def test_lines_merge_again_after_one_that_differs():
    lines = ["a [0] pid 1", "a [0] x", "a [0] y", "b [0] pid 2", "b [0] x", "b [0] y"]
    assert merge(*lines) == ["[a] [0] pid 1", "[b] [0] pid 2", "[all] x", "[all] y"]


def test_a_finished_bar_merges_although_its_position_differs():
    lines = [f"a {bar(10)}", "a [0] summary", "b [0] summary", f"b {bar(10)}"]
    assert merge(*lines) == ["[all] summary", f"[all] {bar(10)[4:]}"]
    lines = ["a [0] summary", f"a {bar(10)}", f"b {bar(10)}", "b [0] summary"]
    assert merge(*lines) == [f"[all] {bar(10)[4:]}", "[all] summary"]


def test_a_line_waits_for_a_limited_time_and_a_later_repetition_is_shown():
    merger = merger_of("a", "b")
    merger.add("a", "[0] out of memory", 0.0)
    assert (merger.take(HOLD_S / 2), merger.held) == ([], ["[a] [0] out of memory"])
    assert merger.take(HOLD_S) == ["[a] [0] out of memory"]
    merger.expected = {"b"}
    merger.add("b", "[0] out of memory", HOLD_S)
    assert merger.take(HOLD_S) == ["[b] [0] out of memory"]


def test_the_number_of_waiting_lines_is_bounded():
    merger = merger_of("a", "b")
    for number in range(MAX_HELD_LINES + 5):
        merger.add("a", f"[0] {number}", 0.0)
    assert merger.take(0.0) == [f"[a] [0] {number}" for number in range(5)]


@pytest.mark.parametrize("seed", range(30))
def test_each_machines_output_can_be_read_back_from_the_merged_lines(seed):
    rng = random.Random(seed)
    printed = {name: rng.choices("xyz", k=40) for name in "abc"}
    order = rng.sample([*"abc"] * 40, 120)
    remaining = {name: iter(lines) for name, lines in printed.items()}
    merger, shown = merger_of(*"abc"), []
    for position, name in enumerate(order):
        now = position * HOLD_S / 15
        merger.add(name, f"[0] {next(remaining[name])}", now)
        shown += merger.take(now)
    shown += merger.take(math.inf)
    assert len(shown) < 120
    for name, lines in printed.items():
        assert [line[-1] for line in shown if re.match(rf"\[all\]|\[[^]]*\b{name}\b", line)] == lines


# ----------------------------------------------------------------------------------------------- bars
def test_there_is_one_bar_of_each_kind():
    bars = {"a": [bar(9)], "b": [bar(10), bar(2)], "c": [bar(1, "Loading: ")], "lost": [bar(3, "Stale: ")]}
    assert merger_of(*"abc").merge_bars(bars) == [
        f"[a, b] {bar(10)[4:]}",
        f"[b] {bar(2)}",
        f"[c] {bar(1, 'Loading: ')}",
    ]


@pytest.mark.parametrize(
    "text", ["[0] step 7 loss {}", "[0] Epoch 1:  50%|#| 7/14 [00:04<00:04, 1.2it/s, loss={}]"]
)
def test_bars_with_different_values_at_the_same_step_are_both_shown(text):
    bars = {"a": [text.format(0.3)], "b": [text.format("nan")], "c": [text.replace("7", "6").format(0.4)]}
    assert merger_of(*"abc").merge_bars(bars) == [f"[a, c] {bars['a'][0][4:]}", f"[b] {bars['b'][0]}"]


def test_bar_records_can_be_split_anywhere():
    parts = ["one\r\n", encode_bars(["é 1", "b 1"]), "two\n", encode_snapshots("xy"), encode_bars(["é 2"])]
    log = "".join([*parts, "rest"]).encode()
    for cut in range(len(log)):
        extractor = BarExtractor(keeps_snapshots=False)
        lines = extractor.feed(log[:cut]) + extractor.feed(log[cut:])
        assert (lines, extractor.bars, extractor.close()) == (b"one\r\ntwo\n", ["é 2"], b"rest")


def test_an_earlier_release_sees_bar_records_as_a_redrawn_row():
    screen = RankScreen("")
    screen.feed(f"one\n{encode_bars([bar(1)])}two\n{encode_bars([bar(2)])}".encode(), 0.0)
    assert [row.text for row in screen.take_finished(1.0)] == ["one", "two"]
    assert [row.text for row in screen.live_rows] == [bar(2)]


def test_a_long_job_logs_its_bar_less_often(capfdbinary, monkeypatch):
    now = 0.0
    monkeypatch.setattr(output.time, "monotonic", lambda: now)
    log, counts = output.BarLog(sys.stdout), []
    for start in (0, 86_400):
        for now in range(start, start + 100):
            log.show([Row("[0] ", str(now), redrawn=True)])
        written = capfdbinary.readouterr().out
        counts.append((written.count(b"\r"), written.count(b"\n")))
    assert counts == [(100, 3), (10, 4)]  # records and snapshots
    log.show([])  # a bar that has ended disappears at once
    assert capfdbinary.readouterr().out == encode_bars([]).encode()


# ------------------------------------------------------------------------------------------- displays
def train(display, steps):
    display.expect("ab")
    for step in steps:
        for name in "ab":
            log = f"[0] loss {step}\n{encode_snapshots([bar(0)] * (step == 1))}{encode_bars([bar(step)])}"
            display.output(name, log.encode())


def test_a_terminal_shows_one_bar_below_the_merged_lines(monkeypatch):
    monkeypatch.setenv("TERM", "xterm")
    with closing(Window(10, 60)) as window, open(window.child_fd, "w", closefd=False) as file:
        monkeypatch.setattr(sys, "stdout", file)
        monkeypatch.setattr(sys, "stderr", file)
        with JobDisplay("run", merges=True) as display:
            train(display, (1, 2))
            assert window.lines() == ["[all] loss 1", "[all] loss 2", f"[all] {bar(2)[4:]}"]
            error = f"[b] [0] Error: {'x' * 60}"
            display.output("b", f"{error[4:]}\n".encode())
            assert window.lines()[2:] == [error[:60], error[60:], f"[all] {bar(2)[4:]}"]
            display.say("b: Failed.")
        assert window.lines()[2:] == [
            error[:60],
            error[60:],
            "frogzmq run: b: Failed.",
            f"[all] {bar(2)[4:]}",
        ]


def test_a_pipe_gets_every_line(capfd):
    with JobDisplay("run", merges=True) as display:
        train(display, (1, 2))
    lines = capfd.readouterr().out.splitlines()
    for name in "ab":
        own = [line[4:] for line in lines if line.startswith(f"[{name}] ")]
        assert own == ["[0] loss 1", bar(0), "[0] loss 2", bar(2)]


# -------------------------------------------------------------------------------------------- the end
def end_of(*events, is_stopped=False):
    """Return all messages about an elastic job that runs on two machines and then has these ``events``."""
    job = SupervisedJob(elastic=True)
    for machine in (A, B):
        job.report(machine, JobState.RUNNING)
    if is_stopped:
        job.stop_deadline = 600
    for machine, end in events:
        job.report(machine, end.state, **end.model_dump(exclude={"state"}))
    return job.notices + summarize("Job j", job.job, job.result.ending)


TRAINED = {"exit_code": 0, "duration_s": 281.0, "step": 30, "metrics": {"loss": 1.59876, "eval_loss": 2.606}}
PROGRESS = "after 4m 41s, at step 30. Last loss 1.599, eval loss 2.606."


def test_a_healthy_job_announces_its_end_once():
    finished = status(JobState.FINISHED, **TRAINED)
    assert end_of((B, finished), (A, finished)) == [f"Job j finished on a, b {PROGRESS}"]
    stopped = status(JobState.STOPPED, detail="Ctrl-C was pressed", **TRAINED)
    assert end_of((B, stopped), (A, stopped), is_stopped=True) == [
        f"Job j was stopped on a, b {PROGRESS} Ctrl-C was pressed."
    ]


def test_a_machine_that_failed_is_named_at_once_and_in_the_summary():
    assert end_of((B, status(JobState.FAILED, exit_code=3)), (A, status(JobState.FINISHED, **TRAINED))) == [
        "b: Failed with exit code 3.",
        f"Job j finished on a {PROGRESS}",
        "  b  failed       exit code 3",
    ]


def test_a_diverged_loss_is_shown():
    finished = status(JobState.FINISHED, exit_code=0, step=5, metrics={"loss": "NaN"})
    assert end_of((A, finished), (B, finished)) == ["Job j finished on a, b, at step 5. Last loss nan."]
