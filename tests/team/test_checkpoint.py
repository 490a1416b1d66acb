"""Training state in memory and on disk: snapshots, slow and failing disks, divergence, and torch's DCP."""

from __future__ import annotations

import errno
import math
import os
import pickle
import shutil
import signal
import stat
import subprocess
import sys
import threading
import weakref
from collections import Counter, deque
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

from frogzmq import Checkpoint, ConfigError, DeadlineExceeded, IntegrityError
from frogzmq.base.platform import files as platform_files
from frogzmq.fabric.wire.team import METADATA_KEY, Position, StateManifest
from frogzmq.team.state.checkpoint.dcp import restore_keys
from frogzmq.team.state.checkpoint.resume import seal
from frogzmq.team.state.content import Assembly, Content

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("ignore:torch.distributed is")]
FORMAT_1 = Path(__file__).parent / "checkpoint-format-1"  # both were written by a Team of release fedf5f8
FORMAT_1_DILOCO = Path(__file__).parent / "checkpoint-format-1-diloco"
DEADLINE_S = 30.0
IS_WINDOWS = sys.platform == "win32"


def snapshot(step: int, value: Any = None) -> Content:
    return Content.copy_of(Position(step=step), {"w": torch.tensor(float(step))} if value is None else value)


def steps_in(directory: Path, suffix: str = "json") -> list[int]:
    return sorted(int(path.stem.removeprefix("step-")) for path in directory.glob(f"step-*.{suffix}"))


def failing(code: int) -> Any:
    def fail(*args: Any) -> None:
        raise OSError(code, os.strerror(code))

    return fail


def run_python(code: str, directory: Path, *wrapper: str) -> str:
    command = [*wrapper, sys.executable, "-c", code, str(directory)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert result.returncode == 0, result.stderr
    return result.stdout + result.stderr


# ------------------------------------------------------------------------------ snapshots
def test_state_round_trips_and_corrupt_chunks_are_rejected() -> None:
    state = {
        0: (None, True, -math.inf, 0.1, 1 << 70, "tensor", b"\0", ["tensor", 0], torch.bfloat16),
        "kinds": [Counter({3: 1}), deque([1], 4), np.float64(2), np.arange(3), {}],
        "tensors": [torch.rand(3, 2).t(), torch.ones(()), torch.ones(0), torch.rand(400_000).bfloat16()],
        "model": nn.BatchNorm1d(2).state_dict(),
    }
    content = Content.copy_of(Position(), state)
    assembly = Assembly([StateManifest.model_validate_json(content.manifest.model_dump_json())])
    assembly.fill(lambda digest: content.chunks[digest].data ^ 1)
    assert not assembly.found
    assembly.fill(lambda digest: content.chunks[digest].data)
    restored = assembly.contents()[0].value
    assert repr(restored) == repr(state)
    assert all(map(torch.equal, restored["tensors"], state["tensors"]))
    assert restored["model"]._metadata == state["model"]._metadata


def test_only_changed_chunks_are_written_and_a_damaged_checkpoint_is_skipped(tmp_path: Path) -> None:
    checkpoint = Checkpoint(tmp_path)
    frozen = torch.rand(300_000)
    written = set()
    for step in (1, 2, 3):
        content = Content.copy_of(Position(step=step), [frozen, torch.tensor(step)])
        checkpoint.save(content)
        written |= {(path.name, path.stat().st_mtime_ns) for path in (tmp_path / "chunks").iterdir()}
    assert (len(written), len([*(tmp_path / "chunks").iterdir()])) == (3 + 3, 3 + 2)
    (tmp_path / "chunks" / content.manifest.tensors[1].chunks[0]).write_bytes(bytes(8))
    checkpoint = Checkpoint(tmp_path)
    assert checkpoint.load().value[1] == 2
    checkpoint.save(content)
    assert checkpoint.load().value[1] == 3


def test_damaged_checkpoints_do_not_evict_a_new_one(tmp_path: Path) -> None:
    checkpoint = Checkpoint(tmp_path)
    for step in (900, 1000):
        (tmp_path / f"step-{step:012}.json").write_text("{")
    with pytest.raises(IntegrityError):
        checkpoint.load()
    checkpoint.save(Content(Position(step=300), "new"))
    assert Checkpoint(tmp_path).load().value == "new"


def test_a_checkpoint_of_a_newer_release_keeps_its_chunks(tmp_path: Path) -> None:
    for step in (1, 2):
        Checkpoint(tmp_path).save(snapshot(step))
    newest = tmp_path / "step-000000000002.json"
    readable = newest.read_text()
    newest.write_text(readable.replace("{", '{"unknown": 1, ', 1))
    checkpoint = Checkpoint(tmp_path)
    assert checkpoint.load().position.step == 1
    for step in (3, 4, 5):
        checkpoint.save(snapshot(step))
    assert steps_in(tmp_path, "damaged") == [2]
    for path in tmp_path.glob("step-*.json"):
        path.unlink()
    newest.write_text(readable)
    assert Checkpoint(tmp_path).load().value["w"] == 2


def test_metadata_does_not_change_the_digest() -> None:
    state = {"model": {"w": torch.ones(2)}, "scale": np.arange(3)}
    metadata = {METADATA_KEY: {"settings": {"probe": torch.zeros(4)}}}
    contents = [snapshot(1, value) for value in (state, metadata | state, state | metadata)]
    assert len({seal(content.position, content.value).lineage for content in contents}) == 1
    position = contents[0].position
    assert seal(position, metadata | state | {"scale": np.ones(3)}) != seal(position, contents[0].value)
    assert len(contents[1].manifest.tensors) == 3


@pytest.mark.parametrize(
    ("fixture", "step", "bias"), [(FORMAT_1, 4, -0.129172), (FORMAT_1_DILOCO, 3, -0.279959)]
)
def test_format_1_checkpoints_open(tmp_path: Path, fixture: Path, step: int, bias: float) -> None:
    checkpoint = Checkpoint(shutil.copytree(fixture, tmp_path / "copy"))
    content = checkpoint.load()
    assert content.position.step == step
    assert seal(content.position, content.value).lineage == content.position.lineage
    model = nn.Linear(2, 1)
    dcp.load({"model": model}, storage_reader=checkpoint.reader(), no_dist=True)
    assert model.bias.item() == pytest.approx(bias, abs=1e-6)


# ------------------------------------------------------------------------------ slow disks
class BlockedDisk:
    """Blocks every fsync until ``release`` is set."""

    def __init__(self) -> None:
        self.entered = threading.Event()
        self.release = threading.Event()

    def fsync(self, fd: int) -> None:
        self.entered.set()
        assert self.release.wait(DEADLINE_S)


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> Iterator[BlockedDisk]:
    disk = BlockedDisk()
    monkeypatch.setattr(os, "fsync", disk.fsync)
    yield disk
    disk.release.set()


def test_saving_never_blocks_and_keeps_only_the_newest_snapshot(tmp_path: Path, disk: BlockedDisk) -> None:
    checkpoint = Checkpoint(tmp_path, steps=5)
    snapshots = {}
    for step in range(1, 24):
        if checkpoint.is_due(step):
            content = snapshot(step)
            snapshots[step] = weakref.ref(content)
            checkpoint.save_behind(content)
            assert disk.entered.wait(DEADLINE_S)
    del content
    assert list(snapshots) == [5, 10, 15, 20]
    assert [step for step, reference in snapshots.items() if reference()] == [5, 20]
    disk.release.set()
    checkpoint.wait()
    assert steps_in(tmp_path) == [5, 20]


def test_a_save_by_time_is_postponed_while_writing(tmp_path: Path, disk: BlockedDisk) -> None:
    checkpoint = Checkpoint(tmp_path, seconds=1e-9)
    checkpoint.save_behind(snapshot(1))
    assert not checkpoint.is_due(2)
    disk.release.set()
    checkpoint.wait()
    assert checkpoint.is_due(2)


@pytest.mark.parametrize(
    ("megabytes", "options", "intervals"),
    [
        (100, {}, [60] * 5),
        (3000, {}, [60, 180, 540, 600, 600]),
        (30_000, {}, [60, 180, 540, 1620, 1800]),
        (3000, {"seconds": 60}, [60] * 5),
    ],
)
def test_the_default_interval_grows_with_the_state(
    tmp_path, monkeypatch, caplog, megabytes, options, intervals
):
    def save_when_due(step):
        nonlocal now
        start = now
        while not checkpoint.is_due(step):
            now += 1
        checkpoint.save_behind(snapshot(step, {"w": torch.zeros(megabytes, dtype=torch.uint8)}))
        checkpoint.wait()
        return now - start

    now = 0
    monkeypatch.setattr("frogzmq.team.state.checkpoint.time", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setattr("frogzmq.team.state.checkpoint.TARGET_BYTES_PER_S", 5)  # a byte stands for 1 MB
    caplog.set_level("INFO", "frogzmq")
    checkpoint = pickle.loads(pickle.dumps(Checkpoint(tmp_path, **options)))
    assert [save_when_due(step) for step in range(1, 6)] == intervals
    assert ("the interval between saves grows to 3m" in caplog.text) == (180 in intervals)
    checkpoint.load()  # another start
    assert save_when_due(6) == 60


def test_waiting_has_a_deadline(tmp_path: Path, disk: BlockedDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    checkpoint = Checkpoint(tmp_path)
    checkpoint.save_behind(snapshot(1))
    monkeypatch.setattr("frogzmq.team.state.checkpoint.DISK_TIMEOUT_S", 0.05)
    with pytest.raises(DeadlineExceeded):
        checkpoint.wait()
    assert "did not finish" in checkpoint.error
    monkeypatch.setattr("frogzmq.team.state.checkpoint.DISK_TIMEOUT_S", DEADLINE_S)
    disk.release.set()
    checkpoint.wait()


@pytest.mark.skipif(sys.platform != "linux", reason="identifies files through /proc")
def test_chunks_are_synced_concurrently_and_before_the_manifest(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    together = threading.Barrier(16)
    synced = []

    def fsync(fd: int) -> None:
        path = Path(os.readlink(f"/proc/self/fd/{fd}"))
        if path.parent.name == "chunks":
            assert os.fstat(fd).st_size == 4
            together.wait(DEADLINE_S)
        synced.append(("chunk" if path.parent.name == "chunks" else path.name[:6], steps_in(tmp_path)))

    monkeypatch.setattr(os, "fsync", fsync)
    Checkpoint(tmp_path).save(snapshot(1, list(torch.arange(16.0))))
    assert synced == [*[("chunk", [])] * 16, ("chunks", []), (".step-", []), (tmp_path.name[:6], [1])]


@pytest.mark.parametrize("method", ["is_due", "wait", "save_behind"])
@pytest.mark.skipif(IS_WINDOWS, reason="Windows has no SIGUSR1")
def test_a_signal_handler_can_save_at_any_line(tmp_path: Path, method: str) -> None:
    checkpoint = Checkpoint(tmp_path)
    content = snapshot(1)
    interrupted = set()

    def handler(*args: Any) -> None:
        checkpoint.save_behind(content)
        checkpoint.wait()

    def trace(frame: Any, event: str, arg: Any) -> Any:
        line = (frame.f_code.co_filename, frame.f_lineno)
        if "frogzmq/team/state" in line[0] and line not in interrupted:
            interrupted.add(line)
            signal.raise_signal(signal.SIGUSR1)
        return trace

    checkpoint.save_behind(content)
    previous_handler = signal.signal(signal.SIGUSR1, handler)
    previous_trace = sys.gettrace()
    sys.settrace(trace)
    try:
        getattr(checkpoint, method)(*{"is_due": [2], "wait": [], "save_behind": [content]}[method])
    finally:
        sys.settrace(previous_trace)
        signal.signal(signal.SIGUSR1, previous_handler)
    checkpoint.wait()
    assert len(interrupted) > 3
    assert (steps_in(tmp_path), checkpoint.error) == ([1], "")


EXITING_SCRIPT = """
import atexit, multiprocessing, os, sys, time
atexit.register(lambda: save("late"))  # runs after frogzmq's exit handler
import torch, frogzmq
from frogzmq.team.state.content import Content, Position

def save(name):
    checkpoint = frogzmq.Checkpoint(f"{sys.argv[1]}/{name}")
    for step in (1, 2):
        checkpoint.save_behind(Content.copy_of(Position(step=step), list(torch.rand(4))))

os.fsync = lambda fd: time.sleep(0.05)
child = multiprocessing.get_context("fork").Process(target=save, args=["child"])
child.start()
child.join()
save("main")
"""


@pytest.mark.cold_start
@pytest.mark.skipif(IS_WINDOWS, reason="Windows cannot fork")
@pytest.mark.integration
def test_pending_writes_finish_when_the_process_exits(tmp_path: Path) -> None:
    run_python(EXITING_SCRIPT, tmp_path)
    assert [steps_in(tmp_path / name)[-1:] for name in ("main", "child", "late")] == [[2]] * 3


# ------------------------------------------------------------------------------ unusual file systems
def fail_directory_fsync(monkeypatch: pytest.MonkeyPatch, code: int) -> None:
    if IS_WINDOWS:
        pytest.skip("Windows does not sync directories")
    monkeypatch.setattr(os, "fsync", lambda fd: stat.S_ISDIR(os.fstat(fd).st_mode) and failing(code)())


@pytest.mark.parametrize("code", [errno.EINVAL, errno.ENOTSUP, errno.EBADF, errno.EACCES])
def test_directory_fsync_is_optional(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int) -> None:
    fail_directory_fsync(monkeypatch, code)
    Checkpoint(tmp_path).save(snapshot(1))
    assert Checkpoint(tmp_path).load().position.step == 1


@pytest.mark.parametrize("call", ["directory fsync", "file fsync", "lock"])
def test_io_errors_are_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str) -> None:
    checkpoint = Checkpoint(tmp_path)
    checkpoint.save(snapshot(1))
    if call == "directory fsync":
        fail_directory_fsync(monkeypatch, errno.EIO)
    else:
        monkeypatch.setattr(
            *((platform_files, "lock_for_process") if call == "lock" else (os, "fsync")), failing(errno.EIO)
        )
    with pytest.raises(ConfigError, match="Input/output error"):
        checkpoint.save(snapshot(2))
    assert checkpoint.load().position.step == 1
    assert len(list((tmp_path / "chunks").iterdir())) == 1


@pytest.mark.parametrize("code", [errno.ENOLCK, errno.ENOTSUP, errno.ENOSYS])
def test_file_locks_are_optional(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int) -> None:
    monkeypatch.setattr(platform_files, "lock_for_process", failing(code))
    checkpoint = Checkpoint(tmp_path)
    assert checkpoint.load() is None
    other = snapshot(9).manifest  # another machine is saving it
    (tmp_path / "aaaaaaaa-aaaaaaaa.pending").write_text(other.model_dump_json())
    being_saved, abandoned = (tmp_path / "chunks" / name for name in (other.tensors[0].chunks[0], "b" * 64))
    being_saved.touch()
    abandoned.touch()
    for step in (1, 2, 3):
        checkpoint.save(snapshot(step))
    assert Checkpoint(tmp_path).load().position.step == 3
    assert being_saved.exists()
    assert len(list((tmp_path / "chunks").iterdir())) == 2 + 1


def test_loading_without_a_lock_survives_pruning(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    writer = Checkpoint(tmp_path)
    writer.save(snapshot(1))
    reader = Checkpoint(tmp_path)
    files = reader._files
    read_chunk = files.read_chunk
    later_steps = [2, 3]

    def read_after_saves(digest: str) -> Any:
        while later_steps:
            writer.save(snapshot(later_steps.pop(0)))
        return read_chunk(digest)

    monkeypatch.setattr(files, "_locked", failing(errno.EROFS))
    monkeypatch.setattr(files, "read_chunk", read_after_saves)
    assert reader.load().position.step == 3


READ_ONLY_SCRIPT = """
import sys, pytest, frogzmq
checkpoint = frogzmq.Checkpoint(sys.argv[1])
assert "model.bias" in checkpoint.reader().read_metadata().state_dict_metadata
assert not checkpoint.error
errors = []
checkpoint.on_error = errors.append
content = checkpoint.load()
assert content.position.step == 4 and errors == [checkpoint.error]
checkpoint.save_behind(content)
checkpoint.wait()
assert len(errors) == 2 and all("Read-only file system" in text for text in errors)
with pytest.raises(frogzmq.ConfigError, match="Cannot store checkpoints in"):
    frogzmq.Checkpoint(sys.argv[1] + "/new").load()
"""


@pytest.mark.cold_start
@pytest.mark.integration
def test_a_read_only_directory_can_be_loaded(tmp_path: Path) -> None:
    directory = shutil.copytree(FORMAT_1, tmp_path / "copy")
    wrapper = ["unshare", "-m", "sh", "-c", 'mount --bind -o ro "$0" "$0" && exec "$@"', str(directory)]
    if not shutil.which("unshare") or subprocess.run([*wrapper, "true"], timeout=60, check=False).returncode:
        pytest.skip("needs a mount namespace")
    assert "Cannot store checkpoints in" in run_python(READ_ONLY_SCRIPT, directory, *wrapper)


def test_a_path_that_cannot_hold_checkpoints_is_refused(tmp_path: Path) -> None:
    (tmp_path / "chunks").touch()
    for path in (tmp_path / "chunks", tmp_path / "chunks" / "below", tmp_path):
        with pytest.raises(ConfigError, match="Cannot store checkpoints in"):
            Checkpoint(path).load()


# ------------------------------------------------------------------------------ reporting failures
@pytest.mark.parametrize(
    ("fsync", "expected"), [(failing(errno.ENOSPC), "No space left"), (lambda fd: 1 / 0, "ZeroDivisionError")]
)
def test_failures_are_published_and_logged_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, fsync: Any, expected: str
) -> None:
    checkpoint = Checkpoint(tmp_path)
    errors = []
    checkpoint.on_error = errors.append
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "fsync", fsync)
        for step in (1, 2, 3):
            checkpoint.save_behind(snapshot(step))
            checkpoint.wait()
            assert expected in checkpoint.error
            assert errors[-1] == checkpoint.error
    assert [expected in message for message in caplog.messages] == [True]
    for step in (4, 5):
        checkpoint.save_behind(snapshot(step))
        checkpoint.wait()
    assert (checkpoint.error, errors[3:]) == ("", [""])


def test_the_pickle_of_an_earlier_release_loads() -> None:
    written_by_a890056 = (
        b"ccopy_reg\n_reconstructor\np0\n(cfrogzmq.team.state.checkpoint\nCheckpoint\np1\nc__builtin__\n"
        b"object\np2\nNtp3\nRp4\n(dp5\nVfolder\np6\ncpathlib\nPosixPath\np7\n(V/\np8\nVruns\np9\nVa\np10\n"
        b"tp11\nRp12\nsVsteps\np13\nI7\nsVseconds\np14\nNsb."
    )
    checkpoint = pickle.loads(written_by_a890056)
    assert (type(checkpoint), checkpoint.folder, checkpoint.steps) == (Checkpoint, Path("/runs/a"), 7)


def test_a_used_checkpoint_can_be_pickled_and_reused(tmp_path: Path) -> None:
    checkpoint = Checkpoint(tmp_path / "run", steps=5)
    checkpoint.on_error = lambda text: 1 / 0  # neither picklable nor working
    for content in (snapshot(100), snapshot(105, {"w": torch.tensor(math.nan)})):
        checkpoint.save_behind(content)
        checkpoint.wait()
    assert checkpoint.error
    copy = pickle.loads(pickle.dumps(checkpoint))
    assert (copy.steps, copy.error, copy.load().position.step) == (5, "", 100)
    shutil.rmtree(tmp_path / "run")
    assert (checkpoint.load(), checkpoint.error) == (None, "")
    assert [step for step in range(6) if checkpoint.is_due(step)] == [5]
    checkpoint.save_behind(snapshot(5))
    checkpoint.wait()
    assert steps_in(tmp_path / "run") == [5]


# ------------------------------------------------------------------------------ divergence
@pytest.mark.parametrize("bad", [math.nan, -math.inf])
@pytest.mark.parametrize(
    "dtype", [torch.float32, torch.float64, torch.float16, torch.bfloat16, torch.complex64, torch.float8_e5m2]
)
def test_a_finite_checkpoint_is_never_replaced(tmp_path: Path, dtype: torch.dtype, bad: float) -> None:
    weight = torch.ones(300_000)
    Checkpoint(tmp_path).save(snapshot(1, {"model": {"w": weight.to(dtype)}}))
    weight[-1] = bad
    checkpoint = Checkpoint(tmp_path)  # as after a restart
    for step in (1, 2, 3):
        checkpoint.save_behind(snapshot(step, {"model": {"w": weight.to(dtype)}}))
        checkpoint.wait()
        assert f"model.w contains {'NaN' if math.isnan(bad) else 'infinity'}" in checkpoint.error
    assert steps_in(tmp_path) == [1]
    assert checkpoint.load().value["model"]["w"][-1].item() == 1


def can_copy(tensor: torch.Tensor) -> bool:
    """Return whether torch can copy a tensor. torch 2.8 cannot copy float4."""
    try:
        torch.empty_like(tensor).copy_(tensor)
    except NotImplementedError:
        return False
    return True


def test_intended_infinities_raise_no_alarm(tmp_path: Path) -> None:
    def state(best: float, masked: float = -math.inf) -> dict[str, Any]:
        model = nn.Sequential(torch.ao.quantization.MinMaxObserver())
        model.register_buffer("mask", torch.tensor([0, masked]))
        opaque = [torch.float8_e4m3fn, torch.float8_e8m0fnu, torch.float4_e2m1fn_x2]
        others = [torch.zeros(4, dtype=torch.uint8).view(dtype) for dtype in opaque]
        others = list(filter(can_copy, others))
        return {"model": model.state_dict(), "best": torch.tensor(best), "plateau": best, "others": others}

    checkpoint = Checkpoint(tmp_path)
    for step, best in enumerate([math.inf, 1.0, math.inf, 0.5]):
        checkpoint.save(snapshot(step, state(best)))
    restarted = Checkpoint(tmp_path)
    restarted.save(snapshot(4, state(0.4)))
    restarted.allow_infinities(state(math.inf))
    restarted.save(snapshot(5, state(math.inf)))
    with pytest.raises(IntegrityError, match=r"model\.mask contains NaN"):
        restarted.save(snapshot(6, state(0.3, masked=math.nan)))


def test_new_optimizer_state_must_be_finite(tmp_path: Path) -> None:
    checkpoint = Checkpoint(tmp_path)
    checkpoint.save(snapshot(0, {"optimizer": {"state": {}}}))
    with pytest.raises(IntegrityError, match=r"optimizer\.state\.0\.exp_avg_sq"):
        checkpoint.save(snapshot(1, {"optimizer": {"state": {0: {"exp_avg_sq": torch.tensor(math.inf)}}}}))


# ------------------------------------------------------------------------------ same and lower steps
def test_a_save_at_the_same_step_replaces_that_checkpoint(tmp_path: Path) -> None:
    checkpoint = Checkpoint(tmp_path)
    for content in (snapshot(1), snapshot(2), snapshot(2, "final")):
        checkpoint.save(content)
    assert (steps_in(tmp_path), checkpoint.load().value) == ([1, 2], "final")


def test_a_rollback_sets_later_checkpoints_aside(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    directory = tmp_path / "run"
    for step in (95, 100):
        Checkpoint(directory).save(snapshot(step))
    checkpoint = Checkpoint(directory, steps=5)
    checkpoint.load()
    assert checkpoint.is_due(42)
    for step in (42, 45):
        checkpoint.save(snapshot(step))
    assert Checkpoint(directory).load().position.step == 45
    assert "step-000000000100.superseded" in caplog.text
    superseded = shutil.copytree(directory, tmp_path / "copy") / "step-000000000100.superseded"
    superseded.rename(superseded.with_suffix(".json"))
    assert Checkpoint(tmp_path / "copy").load().value["w"] == 100
    checkpoint.save(snapshot(105))
    assert (steps_in(directory), steps_in(directory, "superseded")) == ([45, 105], [])
    assert len(list((directory / "chunks").iterdir())) == 2


def test_a_slower_process_does_not_supersede_newer_checkpoints(tmp_path: Path) -> None:
    fast, slow = Checkpoint(tmp_path), Checkpoint(tmp_path)
    for checkpoint, step in ((slow, 5), (fast, 15), (fast, 20), (slow, 10)):
        checkpoint.save(snapshot(step))
    assert steps_in(tmp_path) == [10, 15, 20]


# ------------------------------------------------------------------------------ torch.distributed.checkpoint
class Trainer:
    """A model with a frozen and an unused layer, and its optimizer. Acts as DCP's usual ``AppState``."""

    def __init__(self, seed: int, grouped: bool = True, steps: int = 0) -> None:
        torch.manual_seed(seed)
        self.model = nn.ModuleDict({name: nn.Linear(2, 2) for name in ("frozen", "a", "unused", "b")})
        self.model["frozen"].requires_grad_(False)
        parameters = list(self.model.parameters())
        groups = [{"params": parameters[1::2][::-1], "lr": 0.01 * (seed + 1)}, {"params": parameters[::2]}]
        self.optimizer = torch.optim.Adam(groups if grouped else parameters, weight_decay=0.1)
        for _ in range(steps):
            self.step("frozen", "a", "b")

    def step(self, *layers: str) -> None:
        nn.Sequential(*(self.model[name] for name in layers))(torch.ones(2)).square().sum().backward()
        self.optimizer.step()
        self.optimizer.zero_grad()

    def team_state(self, with_names: bool = True) -> dict[str, Any]:
        names = {parameter: name for name, parameter in self.model.named_parameters()}
        groups = [[names[each] for each in group["params"]] for group in self.optimizer.param_groups]
        state = {"model": self.model.state_dict(), "optimizer": self.optimizer.state_dict()}
        state["requires grad"] = [name for each, name in names.items() if each.requires_grad]
        return state | ({METADATA_KEY: {"parameter_groups": {"optimizer": groups}}} if with_names else {})

    def state_dict(self) -> dict[str, Any]:
        return dict(zip(("model", "optim"), get_state_dict(self.model, self.optimizer), strict=True))

    def load_state_dict(self, state: dict[str, Any]) -> None:
        model, optimizer = state["model"], state["optim"]
        set_state_dict(self.model, self.optimizer, model_state_dict=model, optim_state_dict=optimizer)


def load_by_name(checkpoint: Checkpoint, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    model_state, optimizer_state = get_state_dict(model, optimizer)
    state = {"model": model_state, "optimizer": optimizer_state}
    dcp.load(state, storage_reader=checkpoint.reader(), no_dist=True)
    set_state_dict(model, optimizer, model_state_dict=model_state, optim_state_dict=optimizer_state)


def assert_continue_equally(*trainers: Trainer) -> None:
    for trainer in trainers:
        trainer.step("a", "unused", "b")
        trainer.step("a", "unused", "b")
    torch.testing.assert_close(*(trainer.model.state_dict() for trainer in trainers), rtol=0, atol=0)


@pytest.mark.parametrize("steps", [0, 3])
@pytest.mark.parametrize("form", ["get_state_dict", "AppState", "objects", "format 1"])
def test_dcp_restores_the_optimizer(tmp_path: Path, form: str, steps: int) -> None:
    grouped = form != "format 1"
    original = Trainer(0, grouped, steps)
    checkpoint = Checkpoint(tmp_path)
    checkpoint.save(snapshot(steps, original.team_state(with_names=grouped)))
    restored = Trainer(1, grouped, steps=steps // 2 if form == "objects" else 0)
    if form == "AppState":
        dcp.load({"app": restored}, storage_reader=checkpoint.reader(), no_dist=True)
    elif form == "objects":
        state = {"model": restored.model, "optimizer": restored.optimizer}
        dcp.load(state, storage_reader=checkpoint.reader(), no_dist=True)
    else:
        load_by_name(checkpoint, restored.model, restored.optimizer)
    assert_continue_equally(original, restored)


@pytest.mark.parametrize("grouped", [False, True])
def test_names_are_inferred_for_format_1(tmp_path: Path, grouped: bool) -> None:
    checkpoint = Checkpoint(shutil.copytree(FORMAT_1, tmp_path / "copy"))
    if grouped:  # then only the shapes tell the parameters apart
        content = checkpoint.load()
        (group,) = content.value["optimizer"]["param_groups"]
        content.value["optimizer"]["param_groups"] = [group | {"params": [index]} for index in (0, 1)]
        checkpoint.save(content)
    model = nn.Linear(2, 1)
    parameters = [{"params": each} for each in model.parameters()] if grouped else model.parameters()
    optimizer = torch.optim.SGD(parameters, lr=1.0, momentum=0.5)
    load_by_name(checkpoint, model, optimizer)
    assert optimizer.state[model.bias]["momentum_buffer"].item() == pytest.approx(-1.1739, abs=1e-4)
    assert optimizer.param_groups[-1]["momentum"] == 0.9


@pytest.mark.parametrize("grouped", [False, True])
def test_ambiguous_names_are_not_guessed(tmp_path: Path, grouped: bool) -> None:
    checkpoint = Checkpoint(tmp_path)
    checkpoint.save(snapshot(3, Trainer(0, grouped, steps=3).team_state(with_names=False)))
    restored = Trainer(1, grouped)
    restored.optimizer.param_groups[0]["params"].reverse()
    with pytest.raises(dcp.CheckpointException, match="does not record the names"):
        load_by_name(checkpoint, restored.model, restored.optimizer)


def test_unknown_wrappers_are_not_matched(tmp_path: Path) -> None:
    checkpoint = Checkpoint(tmp_path)
    checkpoint.save(snapshot(0, Trainer(0).team_state()))
    with pytest.raises(dcp.CheckpointException, match="Missing key"):
        dcp.load({"ema": Trainer(1)}, storage_reader=checkpoint.reader(), no_dist=True)


@pytest.mark.parametrize("form", ["get_state_dict", "AppState", "objects"])
def test_a_state_saved_by_dcp_can_start_a_team(tmp_path: Path, form: str) -> None:
    original = Trainer(0, steps=3)
    model_state, optimizer_state = original.state_dict().values()
    state = {
        "get_state_dict": {"model": model_state, "optimizer": optimizer_state},
        "AppState": {"app": original},
        "objects": {"model": original.model, "optimizer": original.optimizer},
    }[form]
    checkpoint = Checkpoint(tmp_path)
    dcp.save(state, storage_writer=checkpoint.writer(), no_dist=True)
    member = Trainer(1)
    if form != "objects":  # with names, the order of the groups and of their parameters does not matter
        member.optimizer.param_groups.reverse()
        member.optimizer.param_groups[0]["params"].reverse()
        with pytest.raises(ConfigError, match="has 2 parameter groups, but this script's has 1"):
            restore_keys(checkpoint.load().value, Trainer(1, grouped=False).team_state())
        different = Trainer(1)
        different.optimizer.param_groups[0]["params"].pop()
        with pytest.raises(ConfigError, match=r"differs in frozen\.bias"):
            restore_keys(checkpoint.load().value, different.team_state())
    restored = restore_keys(checkpoint.load().value, member.team_state())
    member.model.load_state_dict(restored["model"])
    member.optimizer.load_state_dict(restored["optimizer"])
    assert_continue_equally(original, member)
