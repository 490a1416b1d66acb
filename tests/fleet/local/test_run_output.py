"""How ``frogzmq run`` shows progress bars, on a terminal and in a log. The ranks do not import torch."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from contextlib import contextmanager

import pytest
from support.cli.screens import Window, set_window_size
from support.peers.processes import ROOT

from frogzmq.fleet.local import output
from frogzmq.fleet.local.screen import HOLD_S, MAX_ROW_CHARS, RankScreen

# pause(NAME) returns when the test has created the file NAME.
PRELUDE = """
import os, signal, sys, time
from tqdm import tqdm
rank = int(os.environ["LOCAL_RANK"])
def pause(name):
    while not os.path.exists(name):
        time.sleep(0.01)
def bar(name, total, **options):
    return tqdm(desc=name, total=total, mininterval=0, miniters=1, **options)
"""
# The bars of Hugging Face's Trainer.
NESTED = """
with bar("train", 200) as train:
    for step in range(200):
        train.update()
        if step % 50 == 49:
            with bar("eval", 40, leave=False) as evaluation:
                for index in range(40):
                    evaluation.update()
                    if (step, index) == (99, 19):
                        pause("go")
            tqdm.write(f"loss at {step + 1}")
print("end")
"""
RICH = """
from rich.progress import Progress
with Progress(auto_refresh=False, expand=True) as progress:
    tasks = [progress.add_task(name, total=20) for name in ("first", "second", "third")]
    for step in range(20):
        for task in tasks:
            progress.advance(task)
        progress.refresh()
        if step == 4:
            print("note")
        if step == 9:
            pause("go")
print("end")
"""


def command(directory, script, ranks):
    (directory / "script.py").write_text(PRELUDE + script)
    options = ["--nnodes", "1:8", "--nproc-per-node", str(ranks)]
    return [sys.executable, "-m", "frogzmq", "run", *options, "script.py"]


def environment(directory):
    ignored = ("COLUMNS", "LINES", "NO_COLOR", "FORCE_COLOR", "TTY_COMPATIBLE")
    return {name: value for name, value in os.environ.items() if name not in ignored} | {
        "TERM": "xterm-256color",
        "PYTHONUTF8": "1",
        "PYTHONPATH": str(ROOT),
        "FROGZMQ_RUNTIME_DIR": str(directory / "runtime"),
    }


@contextmanager
def launch(directory, script, ranks=1, lines=24, columns=100, **files):
    window = Window(lines, columns)
    files = {"stdout": window.child_fd, "stderr": window.child_fd} | files
    launcher = subprocess.Popen(
        command(directory, script, ranks), cwd=directory, env=environment(directory), **files
    )
    try:
        yield window, launcher
    finally:
        launcher.kill()
        launcher.wait()
        window.close()


DONE = r"frogzmq run: Process \d+ .* done"


@pytest.mark.integration
def test_nested_tqdm_bars_are_redrawn_in_place_at_the_terminal_width(tmp_path):
    with launch(tmp_path, NESTED) as (window, launcher):
        lines = window.wait_for(r"\[0\] loss at 50$", r"\[0\] train: +50%.*100/200", r"\[0\] eval: .* 20/40")
        assert [len(line) for line in lines[1:]] == [99, 99]  # tqdm leaves the last column empty
        (tmp_path / "go").touch()
        losses = [rf"\[0\] loss at {step}$" for step in (50, 100, 150, 200)]
        window.wait_for(*losses, r"\[0\] train: 100%.*200/200", r"\[0\] end$", DONE)
        assert launcher.wait(60) == 0


@pytest.mark.integration
def test_bars_of_several_ranks_stay_below_the_other_output(tmp_path):
    with launch(tmp_path, NESTED, ranks=3, lines=10) as (window, _):
        bars = [rf"\[{rank}\] {text}" for rank in range(3) for text in ("train.*100/200", "eval.* 20/40")]
        window.wait_for(*[r"\[\d\] loss at 50$"] * 3, *bars)
        (tmp_path / "go").touch()
        window.wait_for(*[r"\[\d\] "] * 18, *[DONE] * 3)
        for rank in range(3):
            losses = [rf".* loss at {step}$" for step in (50, 100, 150, 200)]
            window.wait_for(*losses, ".*train: 100%", ".* end$", rank=rank)


@pytest.mark.integration
@pytest.mark.parametrize("ranks", [1, 2])
def test_rich_bars_are_redrawn_in_place(tmp_path, ranks):
    names = ("first", "second", "third")
    with launch(tmp_path, RICH, ranks) as (window, _):
        bars = [rf"\[{rank}\] {name} .* 50%" for rank in range(ranks) for name in names]
        lines = window.wait_for(*[r"\[\d\] note$"] * ranks, *bars)
        assert all(90 < len(line) <= 100 for line in lines[ranks:])
        assert any(cell.fg != "default" for cell in window.screen.buffer[ranks].values())
        (tmp_path / "go").touch()
        window.wait_for(*[r"\[\d\] "] * 5 * ranks, *[DONE] * ranks)
        for rank in range(ranks):
            window.wait_for(".* note$", *[rf".* {name} .*100%" for name in names], ".* end$", rank=rank)
        assert not window.screen.cursor.hidden


@pytest.mark.integration
def test_messages_and_resizing_do_not_garble_a_bar(tmp_path):
    script = """
signal.signal(signal.SIGINT, signal.SIG_IGN)
train = bar("train", 2, dynamic_ncols=True)
print("a member joined", file=sys.stderr)
print("a member", "left")
while os.get_terminal_size().columns != 156:
    train.refresh()
    time.sleep(0.05)
train.update()
pause("go")
"""
    with launch(tmp_path, script) as (window, launcher):
        before = [r"\[0\] a member joined$", r"\[0\] a member left$"]
        window.wait_for(*before, r"\[0\] train: +0%")
        window.screen.resize(24, 160)
        set_window_size(window.fd, 24, 160)
        assert len(window.wait_for(*before, r"\[0\] train: +50%")[-1]) == 159
        launcher.send_signal(signal.SIGINT)
        window.wait_for(*before, "frogzmq run: Waiting .* now.$", r"\[0\] train: +50%")


@pytest.mark.integration
def test_rank_can_finish_its_checkpoint_after_the_terminal_is_closed(tmp_path):
    script = """
signal.signal(signal.SIGHUP, lambda *_: open("hangup", "w").close())
train = bar("train", 20)
pause("hangup")
for _ in range(20):
    train.update()
    time.sleep(0.02)
open("saved", "w").close()
"""
    with launch(tmp_path, script) as (window, launcher):
        window.wait_for(r"\[0\] train")
        os.close(window.fd)
        window.fd = -1
        launcher.send_signal(signal.SIGHUP)
        launcher.wait(60)
    assert (tmp_path / "saved").exists()


@pytest.mark.integration
def test_redirected_stdout_gets_only_its_own_lines(tmp_path):
    (tmp_path / "go").touch()
    with open(tmp_path / "log", "wb") as log, launch(tmp_path, NESTED, stdout=log) as (window, _):
        window.wait_for(r"\[0\] train: 100%", DONE)
    losses = "".join(f"[0] loss at {step}\n" for step in (50, 100, 150, 200))
    assert (tmp_path / "log").read_text() == losses + "[0] end\n"


@pytest.mark.integration
def test_log_is_not_flooded(tmp_path):
    (tmp_path / "go").touch()
    script = NESTED + r"sys.stdout.buffer.write(b'\xff\ttab\r\n\n\x1b[31mred\x1b[0m\nno newline')"
    done = subprocess.run(
        command(tmp_path, script, 1),
        cwd=tmp_path,
        env=environment(tmp_path),
        capture_output=True,
        timeout=60,
        check=True,
    )
    assert done.stdout.endswith(b"[0] end\n[0] \xff\ttab\n[0] \n[0] \x1b[31mred\x1b[0m\n[0] no newline\n")
    *bars, _ = done.stderr.decode().splitlines()
    assert len(bars) < 10  # of 360 updates; a rank that is descheduled can add a line
    assert "200/200" in bars[-1]
    assert not re.search(rb"[\r\x1b]", done.stderr)


def test_log_gets_a_running_bar_at_intervals(capfd, monkeypatch):
    clock = [0.0]
    monkeypatch.setattr(output.time, "monotonic", lambda: clock[0])
    log = output.Log(sys.stdout)
    screen = RankScreen("[0] ")
    for second in range(100):
        clock[0] = second
        screen.feed(b"\rstep %d" % min(second, 45), second)
        log.show(screen.live_rows)
    assert capfd.readouterr().out == "[0] step 30\n[0] step 45\n"


def texts(rows):
    return [row.text for row in rows]


def test_output_can_be_split_anywhere():
    data = "\rä 1\n\rinner\x1b[A\r\x1b[32mä 2\x1b[0m\n\x1b[2K\x1b]0;title\x07spin |\b/\n".encode()
    screen = RankScreen("")
    rows = []
    for byte in data:
        screen.feed(bytes([byte]), 0.0)
        rows += screen.take_finished(0.0)
    assert rows == []
    assert texts(screen.take_finished(HOLD_S)) == ["\x1b[32mä 2\x1b[0m", "spin /"]


def test_message_in_a_log_is_separated_from_the_bars():
    screen = RankScreen("")
    bars = ["train: 1/4 [00:01<00:03, 1.0it/s]", "eval: 7it [00:01, 7.0it/s]"]
    screen.feed(f"\r{bars[0]}\n\r{bars[1]}\x1b[A\x1b[33mjoined\x1b[0m\nleft\n".encode(), 0.0)
    assert texts(screen.take_finished(0.0)) == ["\x1b[33mjoined\x1b[0m", "left"]
    assert texts(screen.live_rows) == bars


@pytest.mark.parametrize(
    ("writes", "finished", "live"),
    [
        (["\r1/4 [00:01<00:03, 1it/s]joined\n"], ["joined"], "1/4 [00:01<00:03, 1it/s]"),
        (["\r25%|#   |", "joined\n"], ["joined"], "25%|#   |"),  # recognized by its width
        (["\r[00:01, 1it/s]x", "\r[00:02, 1it/s]x", "\rdone"], [], "done"),
    ],
)
def test_text_after_a_bar_is_a_message_if_it_ends_with_a_newline(writes, finished, live):
    screen = RankScreen("")
    screen.columns = 10
    for text in writes:
        screen.feed(text.encode(), 0.0)
    assert texts(screen.take_finished(HOLD_S)) == finished
    assert texts(screen.live_rows) == [live]


def test_endless_line_is_split():
    screen = RankScreen("")
    screen.feed(b"x" * MAX_ROW_CHARS, 0.0)
    assert texts(screen.take_finished(0.0)) == ["x" * MAX_ROW_CHARS]
