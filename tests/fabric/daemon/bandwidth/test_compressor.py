"""Floating-point chunks are compressed if the link is slow or a core is idle, and if they shrink."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from support.running.waiting import DEADLINE_S
from support.wire.wire_samples import CHUNK

from frogzmq.base.types import Role
from frogzmq.fabric.core.connections.contact import AMPLE_BPS
from frogzmq.fabric.daemon.bandwidth import compression as compression_module
from frogzmq.fabric.daemon.bandwidth.compression import (
    SKIP_AFTER_INCOMPRESSIBLE,
    SLOW_LINK_BPS,
    Compressor,
    CpuClocks,
    FastLinkPolicy,
    is_slow_link,
)
from frogzmq.fabric.wire.floats import decompress_floats
from frogzmq.fabric.wire.frames import encode_tag_and_dtype

NOISE = np.random.default_rng(1).standard_normal(5000).astype("<f4").view(np.uint8)
HEADER = CHUNK._replace(size=len(NOISE))


def compress_with(compressor, header, payload, dtype, cache=True):
    compression = compressor.prepare(header, dtype, cache=cache)
    return (payload, 0) if compression is None else compression.run(payload)


def test_threads_that_need_the_same_chunk_share_one_result(monkeypatch) -> None:
    all_started = threading.Barrier(8)
    compress_floats = compression_module.compress_floats

    def compress_slowly(data, width):
        return [compress_floats(data, width) for _ in range(50)][-1]  # releases the GIL many times

    def run(compression):
        all_started.wait(DEADLINE_S)
        return compression.run(NOISE)[0]

    monkeypatch.setattr(compression_module, "compress_floats", compress_slowly)
    compressor = Compressor()
    compressions = [compressor.prepare(HEADER, "float32") for _ in range(8)]
    with ThreadPoolExecutor(8) as threads:
        results = list(threads.map(run, compressions))
    assert all(result is results[0] for result in results)
    assert decompress_floats(results[0], 4, len(NOISE)) == NOISE.tobytes()


def test_chunk_is_compressed_once_and_cached_for_all_destinations() -> None:
    compressor = Compressor()
    compressed, width = compress_with(compressor, HEADER, NOISE, "float32")
    assert width == 4
    assert decompress_floats(compressed, 4, len(NOISE)) == NOISE.tobytes()
    assert compress_with(compressor, HEADER, NOISE, "float32")[0] is compressed
    compressor.clear_cache()
    assert compress_with(compressor, HEADER, NOISE, "float32")[0] is not compressed


def test_point_to_point_messages_use_the_dtype_in_their_header() -> None:
    header = HEADER._replace(role=Role.MESSAGE, descriptor=encode_tag_and_dtype(3, "complex64"))
    assert compress_with(Compressor(), header, NOISE, None)[1] == 4
    header = HEADER._replace(role=Role.MESSAGE, descriptor=encode_tag_and_dtype(3, "int32"))
    assert compress_with(Compressor(), header, NOISE, None) == (NOISE, 0)


@pytest.mark.parametrize(("dtype", "size"), [("int32", 20_000), ("float32", 400)])
def test_integers_and_small_chunks_are_not_compressed(dtype: str, size: int) -> None:
    original = NOISE[:size]
    payload, width = compress_with(Compressor(), HEADER._replace(size=size), original, dtype)
    assert payload is original
    assert width == 0


def test_fast_or_unmeasured_lan_link_is_not_slow() -> None:
    assert [is_slow_link(rate) for rate in (0.0, 20e6, SLOW_LINK_BPS)] == [False, True, False]


def test_wan_link_counts_as_slow_until_it_is_measured() -> None:
    assert [is_slow_link(0.0, rtt_s) for rtt_s in (0.0003, 0.03)] == [False, True]
    assert [is_slow_link(AMPLE_BPS, 0.08, lossy=lossy) for lossy in (False, True)] == [False, True]
    assert not is_slow_link(AMPLE_BPS, 0.0003, lossy=True)
    assert not is_slow_link(SLOW_LINK_BPS, 0.08, lossy=True)


def test_compression_is_skipped_for_a_while_after_incompressible_data() -> None:
    compressor = Compressor()
    random = np.frombuffer(np.random.default_rng(1).bytes(len(NOISE)), np.uint8)
    assert compress_with(compressor, HEADER, random, "float32")[1] == 0
    widths = [
        compress_with(compressor, HEADER._replace(index=100 + n), NOISE, "float32")[1]
        for n in range(1, SKIP_AFTER_INCOMPRESSIBLE + 2)
    ]
    assert widths == [0] * SKIP_AFTER_INCOMPRESSIBLE + [4]


def test_cache_holds_few_large_chunks_and_none_with_a_single_receiver() -> None:
    compressor = Compressor()
    large = np.random.default_rng(1).standard_normal(1 << 19).astype("<f4").view(np.uint8)

    def compress(index: int, cache: bool = True) -> memoryview:
        return compress_with(
            compressor, CHUNK._replace(index=index, size=len(large)), large, "float32", cache=cache
        )[0]

    assert compress(0, cache=False) is not compress(0, cache=False)
    results = [compress(index) for index in range(12)]
    assert compress(11) is results[11]
    assert compress(0) is not results[0]


class Machine:
    """Feeds a policy in virtual time. Compression takes ``cost`` cores while it is on."""

    def __init__(self, cost: float = 0.15, ratio: float = 0.85) -> None:
        self.policy = FastLinkPolicy(cores=8)
        self.clocks = CpuClocks(0.0, 0.0, 0.0)
        self.cost = cost
        self.ratio = ratio  # of the compressed size

    def run(
        self, bps: float, idle: float, loop: float = 0.3, busy: float = 1.0, samples: int = 30
    ) -> list[bool]:
        decisions = []
        for _ in range(samples):
            cost = self.cost * self.policy.compresses
            wall_s, idle_s, loop_s = self.clocks
            self.clocks = CpuClocks(
                wall_s + 0.1, idle_s + max(idle - cost, 0) / 10, loop_s + (loop + cost) / 10
            )
            for _ in range(int(bps / 80) >> 20):
                if self.policy.wants_compressed(1 << 20):
                    self.policy.note_compressed(1 << 20, int((1 - self.ratio) * 2**20))
            self.policy.sample(self.clocks, int(bps / 80), busy / 10)
            decisions.append(self.policy.compresses)
        return decisions


def test_without_an_idle_core_compression_is_used_while_it_halves_the_traffic() -> None:
    machine = Machine(ratio=0.35)
    assert all(machine.run(1e9, idle=0)[1:])
    assert all(machine.run(7e8, idle=0, busy=0))
    machine.ratio = 0.85
    assert not any(machine.run(1e9, idle=0)[1:])
    machine.ratio = 0.35
    assert machine.run(1e9, idle=0, samples=60)[-1]
    assert not machine.run(2.5e9, idle=0)[-1]


@pytest.mark.parametrize(
    ("conditions", "compresses"),
    [
        pytest.param({"bps": 1e9, "idle": 0.5}, True, id="training waits for the link"),
        pytest.param({"bps": 1e9, "idle": 0.35}, True, id="compression uses part of the idle time"),
        pytest.param({"bps": 2.5e9, "idle": 7.0}, True, id="spare cores"),
        pytest.param({"bps": 1.5e8, "idle": 0.0, "busy": 0.5}, True, id="slow, but only half of the time"),
        pytest.param({"bps": 1e9, "idle": 0.2}, False, id="training needs the core"),
        pytest.param({"bps": 2e9, "idle": 7.0, "loop": 0.9}, False, id="the event loop is the limit"),
        pytest.param({"bps": 1e9, "idle": 7.0, "busy": 0.1}, False, id="bursts on a 10 Gbit/s link"),
        pytest.param({"bps": 5e8, "idle": 7.0, "busy": 0.5, "loop": 0.1}, True, id="short, with spare cores"),
        pytest.param({"bps": 5e8, "idle": 4.0, "busy": 0.5, "loop": 0.1}, False, id="idle only in between"),
        pytest.param({"bps": 1e9, "idle": 7.0, "busy": 0.0}, False, id="no backlog"),
    ],
)
def test_fast_link_is_compressed_only_if_it_is_the_limit(conditions: dict, compresses: bool) -> None:
    assert set(Machine().run(**conditions)) == {compresses}


def test_compression_backs_off_for_training_and_resumes_afterward() -> None:
    machine = Machine()
    assert machine.run(1e9, idle=0.5)[-1]
    assert not any(machine.run(1e9, idle=0.0)[10:])
    assert all(machine.run(1e9, idle=0.5)[10:])


@pytest.mark.parametrize(("idle", "idle_in_pause"), [(0.5, 0.0), (0.0, 1.0)])
def test_pauses_between_transfers_do_not_change_the_decision(idle: float, idle_in_pause: float) -> None:
    machine = Machine()
    decisions = machine.run(1e9, idle) + machine.run(1e4, idle_in_pause, samples=600) + machine.run(1e9, idle)
    assert set(decisions) == {bool(idle)}
