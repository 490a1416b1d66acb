"""What a stream reads and keeps, and what it reports about its waits."""

import gc
import logging
import os
import subprocess
import sys
import threading
import weakref
from pathlib import Path

import psutil
import pytest
import torch
from support.frameworks.streamed import (
    BLOCK_BYTES,
    BLOCKS,
    backward_pass,
    load_streamed,
    make_input,
    make_model,
)
from support.running.waiting import wait_until

from frogzmq.base.platform import files
from frogzmq.errors import DeadlineExceeded
from frogzmq.streaming import buffers
from frogzmq.streaming import stream as stream_module
from frogzmq.streaming.buffers import BufferPool
from frogzmq.streaming.placement import Tier
from frogzmq.streaming.tensor import streams_of
from frogzmq.streaming.waits import WaitMeter


def settled_bytes(stream):
    """Return the bytes that the stream has read, once its read-ahead has finished."""
    stream._prefetcher._reader.submit(int).result()
    return stream.bytes_read


@pytest.mark.parametrize("reentrant", [None, False, True])
@pytest.mark.parametrize(
    ("tiers", "on_disk"), [([Tier.DISK], BLOCKS), ([Tier.DISK, Tier.DEVICE], BLOCKS // 2)]
)
def test_micro_batch_reads_at_most_twice_the_streamed_bytes(path, reentrant, tiers, on_disk):
    model = load_streamed(path, tiers)
    model.reentrant = reentrant
    (stream,) = streams_of(model)
    for seed in range(3):
        before = settled_bytes(stream)
        backward_pass(model, seed)
        # The two blocks at each end are kept for the opposite direction.
        assert settled_bytes(stream) - before == (2 * on_disk - (4 if seed else 2)) * BLOCK_BYTES


def test_next_block_is_read_before_it_is_needed(path):
    model = load_streamed(path)
    (stream,) = streams_of(model)
    totals = []
    for block in model.blocks:
        block.register_forward_hook(lambda *_: totals.append(settled_bytes(stream) // BLOCK_BYTES))
    model(make_input())
    assert totals == [*range(2, BLOCKS + 1), BLOCKS]


def test_autograd_keeps_no_buffers(path, monkeypatch):
    buffers = []

    def take(self, size, take=BufferPool.take):
        buffer = take(self, size)
        buffers.append(weakref.ref(buffer))
        return buffer

    monkeypatch.setattr(BufferPool, "take", take)
    model = load_streamed(path)
    output = model(make_input())
    settled_bytes(streams_of(model)[0])
    assert output.requires_grad
    assert len(buffers) == 2 * BLOCKS
    assert sum(each() is not None for each in buffers) == 4  # two weights in each of two blocks


def test_buffer_is_reused_only_when_nothing_refers_to_it():
    pool = BufferPool()
    view = torch.frombuffer(pool.take(4096), dtype=torch.uint8)[10:20].fill_(7)
    pool.take(4096)[:] = 1
    assert view.tolist() == [7] * 10
    held = pool.take(4096)
    del view
    assert (held[10], pool.take(4096)[10]) == (1, 7)


@pytest.mark.parametrize(("reused", "leaked", "trims"), [(500, 0, 1), (0, 1, 3), (500, 100, 50)])
def test_heap_is_trimmed_only_if_the_process_keeps_growing(monkeypatch, reused, leaked, trims):
    """Each block needs ``reused`` MiB of temporary tensors, and wastes ``leaked`` MiB of the heap."""
    waste, trimmed = 0, []
    monkeypatch.setattr(buffers, "resident_memory", lambda: (1000 + reused + waste) << 20)
    monkeypatch.setattr(buffers, "trim_heap", lambda: trimmed.append(waste))
    trimmer = buffers.HeapTrimmer()
    for _ in range(100):
        waste, count = waste + leaked, len(trimmed)
        trimmer.check()
        waste = 0 if len(trimmed) > count else waste
    assert len(trimmed) == trims
    assert max(trimmed) <= 2 * leaked + 32


def test_placeholders_read_nothing_but_evaluations_get_the_weights(path):
    model, ordinary = load_streamed(path), make_model()
    model.reentrant = True
    (stream,) = streams_of(model)
    with stream.placeholders():
        assert backward_pass(model).isfinite().all()
        assert settled_bytes(stream) == 0
        assert torch.equal(model.blocks[0].up.weight, ordinary.blocks[0].up.weight)
        model.reentrant = None
        with torch.no_grad():
            assert torch.allclose(model(make_input()), ordinary(make_input()))
    model.zero_grad()
    torch.testing.assert_close(backward_pass(model), backward_pass(ordinary))


@pytest.mark.parametrize(
    ("usual", "during_pass"), [(True, True), (True, False), (False, True), (False, False)]
)
def test_switching_to_evaluation_mode_gets_the_weights_even_with_gradients(path, usual, during_pass):
    model = load_streamed(path).train(usual)
    with streams_of(model)[0].placeholders():
        output = model.train(during_pass)(make_input())
    assert torch.allclose(output, make_model()(make_input())) == (usual and not during_pass)


def test_read_that_never_ends_raises_an_error(path, monkeypatch):
    model = load_streamed(path)
    disk_responds = threading.Event()

    def read_into(*args, read=files.read_into):
        assert disk_responds.wait(60)
        return read(*args)

    monkeypatch.setattr(files, "read_into", read_into)
    with monkeypatch.context() as patch:
        patch.setattr(stream_module, "READ_TIMEOUT_S", 0.01)
        with pytest.raises(DeadlineExceeded, match="weights of blocks.0 have not arrived.*model.safetensors"):
            model(make_input())
    disk_responds.set()
    torch.testing.assert_close(backward_pass(model), backward_pass(make_model()))


STUCK_DISK = """
import sys, threading, torch
from pathlib import Path
from support.frameworks.streamed import load_streamed, make_input
from frogzmq.base.platform import files
from frogzmq.base import background
from frogzmq.streaming import stream

model = load_streamed(Path(sys.argv[1]))
stream.READ_TIMEOUT_S = background.EXIT_TIMEOUT_S = 0.01
files.read_into = lambda *args: threading.Event().wait()
model(make_input())
"""


@pytest.mark.integration
def test_process_exits_although_its_disk_never_responds(path):
    env = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1]), "OMP_NUM_THREADS": "1"}
    command = [sys.executable, "-c", STUCK_DISK, str(path)]
    result = subprocess.run(command, env=env, capture_output=True, text=True, timeout=100, check=False)
    assert result.returncode == 1
    assert "DeadlineExceeded" in result.stderr


def test_deleting_the_model_closes_its_file(path):
    def is_open():
        return any(os.path.samefile(each.path, path) for each in psutil.Process().open_files())

    model = load_streamed(path)
    backward_pass(model)
    settled_bytes(streams_of(model)[0])
    assert is_open()
    del model

    def is_closed():
        gc.collect()  # the reading thread may hold its last task a moment longer
        return not is_open()

    wait_until(is_closed)


@pytest.mark.integration
@pytest.mark.skipif(not hasattr(os, "fork"), reason="this system cannot fork")
def test_forked_child_streams_with_its_own_threads_and_buffers(path):
    model = load_streamed(path)
    with torch.no_grad():
        expected = model(make_input())
        if (pid := os.fork()) == 0:
            try:
                torch.set_num_threads(1)
                os._exit(0 if torch.allclose(model(make_input()), expected, atol=1e-5) else 1)
            finally:
                os._exit(2)
        assert os.waitpid(pid, 0)[1] == 0
        assert torch.equal(model.blocks[-1].up.weight, make_model().blocks[-1].up.weight)


# ------------------------------------------------------------------------------------------------ advice
def run_micro_batch(meter, forward_wait_s, backward_wait_s, samples=4):
    for _ in range(10):
        meter.record(False, 0.1, forward_wait_s)
        meter.record(True, 0.2, backward_wait_s)
    meter.end_micro_batch(samples)
    return meter.advice


def test_advice_names_the_size_that_hides_the_reads_in_both_passes():
    meter = WaitMeter()
    assert run_micro_batch(meter, 0.14, 0.04) == ""
    assert run_micro_batch(meter, 0.14, 0.04) == (
        "Each micro-batch waits 1.80 s for weights, which is 38% of its time in the model's blocks. "
        "Micro-batches of 10 samples instead of 4 would hide that."
    )
    assert "Micro-batches 2.4 times as large" in run_micro_batch(meter, 0.14, 0.04, samples=0)
    assert run_micro_batch(meter, 0.01, 0.01) == ""
    assert run_micro_batch(meter, 5.0, 0.0) == ""


@pytest.mark.parametrize(("wait_s", "is_advised"), [(2.5, True), (0.1, False)])
def test_stream_logs_its_advice_once(path, monkeypatch, caplog, wait_s, is_advised):
    """In virtual time, each block computes for 1 s in each pass, and arrives ``wait_s`` late."""
    model = load_streamed(path)
    (stream,) = streams_of(model)
    now = 0.0

    def wait(future, block):
        nonlocal now
        now += 1 + wait_s
        return future.result(), wait_s

    monkeypatch.setattr(stream, "_wait", wait)
    monkeypatch.setattr(stream_module, "perf_counter", lambda: now)
    with caplog.at_level(logging.WARNING, "frogzmq"):
        for seed in range(4):
            backward_pass(model, seed)
    assert ("of 18 samples instead of 5" in stream.advice) == is_advised
    assert len(caplog.messages) == is_advised
    assert stream.waited_s == pytest.approx(4 * 2 * BLOCKS * wait_s)
