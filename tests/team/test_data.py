"""Data sources of a Team: sample orders, prefetching, seeding, bad samples and fingerprints."""

import io
import itertools
import multiprocessing
import os
import random
import signal
import subprocess
import sys
import time
from contextlib import nullcontext, suppress
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import psutil
import pytest
import torch
from support.running.waiting import wait_until
from torch.utils import data

from frogzmq.base.platform import processes
from frogzmq.errors import ConfigError
from frogzmq.fabric.wire.team import UNBOUNDED_END, Position
from frogzmq.team.data import sandbox
from frogzmq.team.data.base import BatchRequest
from frogzmq.team.data.fingerprints import fingerprint
from frogzmq.team.data.screening import ScreenedLoader
from frogzmq.team.data.seeding import derive_seed, isolated_generators, seed_generators
from frogzmq.team.data.sources import make_source
from frogzmq.team.protocol.events import LoadingChanged

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create")


@pytest.fixture
def source_for():
    sources = []

    def create(dataset, seed=0, shuffle=False, **options):
        sources.append(make_source(dataset, seed, shuffle, options))
        return sources[-1]

    yield create
    for source in sources:
        source.close()


def request(position, epoch=0, seed=0):
    return BatchRequest(epoch, [(position, position + 1)], seed)


def requests(positions):
    return map(request, positions)


def draw():
    return [torch.rand(()).item(), np.random.standard_normal(), random.random()]


class Dataset:
    """Has 100 samples, which a function computes from the index."""

    def __init__(self, function):
        self.function = function

    def __len__(self):
        return 100

    def __getitem__(self, index):
        return self.function(index)


def faulty(index):
    if index == 13:
        raise ValueError("corrupt sample")
    if index == 41:
        os.kill(os.getpid(), signal.SIGKILL)
    if index == 50:
        os._exit(0)
    if index == 60:
        time.sleep(100)
    return index


# Seeding


def test_derived_seeds_are_stable_and_distinct():
    assert derive_seed("step", 1) == derive_seed("step", np.int64(1)) == 3061043485278055119
    seeds = {derive_seed(*parts) for parts in [(1, 23), (12, 3), ("1", 23), (-1, 23), ()]}
    assert len(seeds) == 5
    assert all(0 <= seed < 2**63 for seed in seeds)


@pytest.mark.parametrize("earlier_draws", [0, 1, 2, 701])
def test_isolated_generators_restore_the_exact_states(earlier_draws):
    results = []
    for block in (nullcontext(), isolated_generators(5)):
        seed_generators(2**63 - 1)
        for _ in range(earlier_draws):  # an odd number leaves a normal value in NumPy's cache
            draw()
        with block:
            if results:
                inside = draw()
        results.append([draw(), draw()])
    assert results[0] == results[1]
    seed_generators(5)
    assert draw() == inside


def test_only_the_given_devices_are_seeded(monkeypatch):
    generators = (torch.Generator().manual_seed(1), torch.Generator().manual_seed(1))
    monkeypatch.setattr(torch.cuda, "default_generators", generators)
    seed_generators(7, map(torch.device, ["cpu", "meta", "cuda:1"]))
    assert [generator.initial_seed() for generator in generators] == [1, 7]


# Orders


def test_orders_and_descriptions_match_existing_checkpoints(source_for):
    shuffled = source_for(range(10), seed=3, shuffle=True, sampler=None)
    permutation = np.random.RandomState([3, 2]).permutation(10).tolist()
    assert shuffled.indices(2, [(0, 2), (5, 10)]) == permutation[:2] + permutation[5:]
    assert shuffled.description == "10 samples with seed 3"
    assert shuffled.order_digest(0) == 0
    assert source_for(range(10)).description == "10 samples in order"
    assert source_for(Stream()).description == "a stream"


class NumpySampler:
    def __init__(self):
        self.generator = np.random.default_rng()

    def __len__(self):
        return 30

    def __iter__(self):
        return iter(self.generator.permutation(30))


@pytest.mark.parametrize(
    "make_sampler",
    [
        lambda: data.WeightedRandomSampler(torch.arange(100.0), 30),
        lambda: data.RandomSampler(
            range(30), generator=torch.Generator().manual_seed(random.getrandbits(30))
        ),
        lambda: data.SubsetRandomSampler(range(30, 60)),
        lambda: data.DistributedSampler(range(30), num_replicas=1, rank=0),
        NumpySampler,
    ],
)
def test_a_late_joiner_gets_the_same_order_from_a_sampler(source_for, make_sampler):
    seed_generators(1)
    early = source_for(range(100), sampler=make_sampler())
    orders = [early.indices(epoch, [(0, 30)]) for epoch in range(3)]
    sampler = make_sampler()
    with isolated_generators(2):
        expected = draw()
    seed_generators(2)
    late = source_for(range(100), sampler=sampler)
    assert late.indices(2, [(0, 30)]) == orders[2] != orders[1]
    assert late.order_digest(2) == early.order_digest(2) != early.order_digest(1)
    assert draw() == expected
    assert late.description == f"30 samples from {type(sampler).__name__} with seed 0"


class EndlessSampler:
    def __len__(self):
        return 1

    def __iter__(self):
        return itertools.repeat(0)


class Stream(data.IterableDataset):
    def __iter__(self):
        return ([index, *draw()] for index in torch.randperm(20).tolist())


@pytest.mark.parametrize(
    ("dataset", "options", "message"),
    [
        (range(9), {"sampler": data.DistributedSampler(range(9), 2, 0)}, "among 2 replicas"),
        (range(9), {"sampler": data.BatchSampler(range(9), 2, False)}, "batch sampler"),
        (range(9), {"sampler": iter([1])}, "no length"),
        (range(9), {"sampler": []}, "is empty"),
        (range(9), {"sampler": EndlessSampler()}, "has length 1, but yielded more"),
        (range(9), {"sampler": [9]}, "index 9, which is out of range"),
        (range(9), {"batch_size": 2}, "does not accept batch_size"),
        (Stream(), {"sampler": [0]}, "has no indices"),
        (Stream(), {"num_workers": 1}, "accepts num_workers only"),
        (iter([1]), {}, "more than once"),
        (data.DataLoader([1]), {}, "not a DataLoader"),
    ],
)
def test_invalid_arguments_are_explained(source_for, dataset, options, message):
    with pytest.raises(ConfigError, match=message):
        source_for(dataset, **options)


def test_a_random_stream_is_the_same_on_every_member(source_for):
    def read(member, epoch, limits):
        source = source_for(Stream(), collate_fn=list)
        for limit in limits:
            seed_generators(member)
            expected = draw()
            seed_generators(member)
            size = source.epoch_size(Position(epoch=epoch, pool=[(0, UNBOUNDED_END)]), limit)
            assert size == min(limit, 20)
            assert draw() == expected
        return source.load(BatchRequest(epoch, [(0, 20)], 0), iter(()))

    assert read(1, 0, [3, 4, 9, 30]) == read(2, 0, [30]) != read(2, 1, [30])


def test_a_stream_may_raise_any_error_for_its_length(source_for):
    class Unsized(Stream):
        def __len__(self):
            raise ValueError("no length defined")

    assert source_for(Unsized()).expected_length == 0


# Loading


class Recorder:
    """Reports the epoch, the process and random numbers with each sample."""

    epoch = None

    def set_epoch(self, epoch):
        if epoch == 99 and data.get_worker_info():
            raise ValueError("no such epoch")
        self.epoch = epoch

    def __len__(self):
        return 100

    def __getitem__(self, index):
        raise NotImplementedError

    def __getitems__(self, indices):
        worker = data.get_worker_info()
        assert worker is None or worker.dataset is self
        return [SimpleNamespace(index=i, epoch=self.epoch, pid=os.getpid(), random=draw()) for i in indices]


@pytest.mark.parametrize("workers", [0, 2])
@pytest.mark.integration
def test_set_epoch_reaches_the_process_that_loads(source_for, workers):
    dataset = Recorder()
    source = source_for(dataset, num_workers=workers, collate_fn=list)
    plan = [request(position, epoch) for position, epoch in enumerate([0, 0, 1, 1, 2, 0, 1])]
    for step, current in enumerate(plan):
        upcoming = iter(plan[step + 1 :]) if workers else None
        (sample,) = source.load(current, upcoming)
        assert source.is_loadable(5, 0)
        assert (sample.index, sample.epoch, dataset.epoch) == (step, current.epoch, current.epoch)


@pytest.mark.integration
def test_an_error_in_set_epoch_does_not_kill_the_worker(source_for):
    source = source_for(Recorder(), num_workers=1, collate_fn=list)
    with pytest.raises(ValueError, match="no such epoch"):
        source.load(request(0, epoch=99), iter(()))
    assert not source.worker_died()


@pytest.mark.integration
def test_workers_are_seeded_for_each_batch(source_for):
    source = source_for(Recorder(), num_workers=2, collate_fn=list)
    state = torch.get_rng_state()
    first, second, third = (source.load(request(0, seed=seed), iter(()))[0] for seed in (1, 1, 2))
    assert first.pid != second.pid
    assert first.random == second.random != third.random
    assert torch.equal(torch.get_rng_state(), state)


@pytest.mark.integration
def test_prefetching_recovers_from_short_and_wrong_forecasts(source_for):
    source = source_for(Recorder(), num_workers=2, collate_fn=list, persistent_workers=True)
    pids = set()
    for position, forecast, in_flight in [
        (0, [], []),
        (1, [2, 3], [2, 3]),
        (2, range(3, 100), [3, 4, 5, 6]),
        (5, range(6, 100), [6, 7, 8, 9]),
        (50, [51], [51]),
        (51, [], []),
        (52, itertools.repeat(53), [53] * 4),
        (0, range(1, 100), [1, 2, 3, 4]),
    ]:
        (sample,) = source.load(request(position), requests(forecast))
        assert sample.index == position
        assert source.in_flight() == list(requests(in_flight))
        pids.add(sample.pid)
    assert len(pids) == 2
    source.close()
    assert not pids & {child.pid for child in multiprocessing.active_children()}


@pytest.mark.integration
@pytest.mark.cold_start
def test_the_spawn_start_method_works(source_for):
    source = source_for(range(100), num_workers=1, multiprocessing_context="spawn")
    assert source.load(request(7), requests([8])).tolist() == [7]
    assert source.probe().stable == source_for(range(100)).probe().stable != {}


HANGING_PROBE = """
import os, time
from frogzmq.team.data.sources import make_source

class Hanging(list):
    def __getitem__(self, index):
        print(os.getpid(), flush=True)
        time.sleep(600)

if __name__ == "__main__":
    options = {"num_workers": 1, "multiprocessing_context": "forkserver"}
    make_source(Hanging(range(9)), 0, False, options).probe().stable
"""


@pytest.mark.cold_start
@pytest.mark.integration
def test_a_hanging_inspection_ends_with_the_member_although_a_fork_server_is_its_parent(tmp_path):
    (tmp_path / "probe.py").write_text(HANGING_PROBE)
    with subprocess.Popen([sys.executable, tmp_path / "probe.py"], stdout=subprocess.PIPE) as member:
        inspector = psutil.Process(int(member.stdout.readline()))
        member.kill()
    try:
        wait_until(lambda: not processes.is_alive(inspector.pid))
    finally:
        with suppress(psutil.NoSuchProcess):
            inspector.kill()


# Bad samples


@pytest.mark.parametrize("workers", [0, 1])
@pytest.mark.integration
def test_only_a_requested_batch_raises(source_for, workers):
    source = source_for(Dataset(faulty), num_workers=workers)
    source.load(request(0), requests([13]))
    assert source.load(request(1), iter(())).tolist() == [1]
    with pytest.raises(ValueError, match="corrupt sample"):
        source.load(request(13), iter(()))
    assert source.in_flight() == [request(13)]
    assert not source.worker_died()
    assert not source.is_loadable(0, 13)


@pytest.mark.integration
def test_a_worker_crash_is_reported_with_its_requests(source_for):
    source = source_for(Dataset(faulty), num_workers=1)
    with pytest.raises(RuntimeError, match="DataLoader worker"):
        source.load(request(41), iter(()))
    assert source.worker_died()
    assert source.in_flight() == [request(41)]


@pytest.mark.integration
def test_testing_fatal_samples_does_not_disturb_the_loader(source_for, monkeypatch):
    def is_loadable(position):
        with monkeypatch.context() as patch:
            if position == 60:  # only the sample that hangs may have a short deadline
                patch.setattr(sandbox, "CALL_TIMEOUT_S", 0.2)
            return source.is_loadable(0, position)

    source = source_for(Dataset(faulty), num_workers=1)
    forecast = requests(filter(is_loadable, (13, 41, 1, 50, 60, 2)))
    source.load(request(0), forecast)
    assert source.in_flight() == [request(1), request(2)]
    assert source.load(request(1), iter(())).tolist() == [1]
    assert not source.worker_died()
    assert list(source.probe().stable) == ["dataset[67]", "dataset[89]"]


@pytest.mark.integration
def test_loading_is_still_timed_after_a_prefetched_suspect_was_tested(source_for):
    notified = []
    member = Mock(notify=notified.append, position=Position(), suspect_samples=[(0, 1, 2)], bad_samples=[])
    loader = ScreenedLoader(source_for(range(100), num_workers=1), member)

    def forecast():
        yield 0, loader.usable(0, [(1, 2)])
        assert notified[-1] == LoadingChanged(True)  # the loader has yet to wait for the first batch

    assert loader.load((0, [(0, 1)]), forecast()).tolist() == [0]
    assert notified[-1] == LoadingChanged(False)


@pytest.mark.integration
def test_samples_are_inspected_in_an_initialized_worker(source_for):
    def open_files(worker_id):
        data.get_worker_info().dataset.function = int

    source = source_for(Dataset(None), num_workers=1, worker_init_fn=open_files)
    assert source.is_loadable(0, 3)
    assert len(source.probe().stable) == 4


@pytest.mark.integration
def test_a_failing_worker_init_fn_is_not_blamed_on_samples(source_for):
    source = source_for(range(100), num_workers=1, worker_init_fn=lambda worker_id: 1 / 0)
    assert source.is_loadable(0, 3)
    assert source.probe().stable == {}


# Fingerprints


def match(left, right):
    left, right = fingerprint(left), fingerprint(right)
    assert 0 < len(left) <= 16
    assert np.isfinite(left).all()
    return len(left) == len(right) and all(
        abs(a - b) <= 0.01 + 0.02 * max(abs(a), abs(b)) for a, b in zip(left, right, strict=True)
    )


@pytest.mark.parametrize(
    "make_sample",
    [
        lambda rng: torch.from_numpy(rng.random((3, 224, 224))),
        lambda rng: rng.integers(0, 256, (512, 512, 3), dtype=np.uint8),
        lambda rng: {"input_ids": rng.integers(0, 50000, 2048), "mask": np.ones(2048)},
        lambda rng: rng.integers(0, 50000, 2048, dtype=np.uint16),
        lambda rng: [2026.0, *rng.random(8).tolist()],
        lambda rng: 1e-5 * rng.standard_normal(10),
        lambda rng: (np.zeros(3), int(rng.integers(10**6, 10**6 + 10**4))),
        lambda rng: f"Either and/or sentence number {rng.integers(10**6)}.",
    ],
)
def test_other_data_of_the_same_distribution_differs(make_sample):
    rng = np.random.default_rng(0)
    assert not any(match(make_sample(rng), make_sample(rng)) for _ in range(10))


@pytest.mark.parametrize("contrast", [3, 30, 255])
@pytest.mark.parametrize("size", [8, 32, 224])
def test_decoder_noise_is_tolerated(size, contrast):
    rng = np.random.default_rng(0)
    for _ in range(10):
        pixels = rng.integers(0, contrast, (size, size, 3))
        noisy = (pixels + rng.integers(-1, 2, pixels.shape)).clip(0, 255)
        assert match(pixels.astype(np.uint8), noisy.astype(np.uint8))
        assert match((pixels / 255 - 0.45) / 0.22, (noisy / 255 - 0.45) / 0.22)


def test_pil_images_are_compared_by_content():
    image = pytest.importorskip("PIL.Image")
    rng = np.random.default_rng(0)
    first, second = (
        image.fromarray(rng.integers(0, 256, (8, 8, 3), dtype=np.uint8)).resize((224, 224)) for _ in range(2)
    )
    file = io.BytesIO()
    first.save(file, "JPEG", quality=95)
    assert match(first, image.open(file))
    assert not match(first, second)


def test_precision_paths_and_unknown_objects_are_ignored():
    values = torch.linspace(-3, 50, 40, dtype=torch.float64)
    values[:2] = torch.tensor([torch.nan, torch.inf])
    assert match(values, values.float())
    assert match(values, values.bfloat16())
    for path in [
        "/mnt/my data/1",
        "C:\\data\\1.jpg",
        "my data/1.jpg",
        "1.jpg",
        "s3://a/1",
        Path("a"),
        object(),
    ]:
        assert match({"x": values, "path": "/home/a/1.jpg"}, {"path": path, "x": values})
    assert fingerprint([object(), None]) == []


def test_the_probe_is_independent_of_the_order(source_for):
    probe = source_for(range(100)).probe().stable
    assert list(probe) == ["dataset[13]", "dataset[41]", "dataset[67]", "dataset[89]"]
    assert source_for(range(100), seed=4, sampler=[1, 2]).probe().stable == probe
    assert (
        source_for(range(3)).probe().stable
        == source_for([]).probe().stable
        == source_for(Stream()).probe().stable
        == {}
    )


@pytest.mark.parametrize(
    "uniform", [lambda: torch.rand(()), np.random.random, random.random, random.Random(1).random]
)
def test_a_rarely_augmented_dataset_is_not_probed(source_for, uniform):
    source = source_for(Dataset(lambda index: -index if uniform() < 0.05 else index))
    seed_generators(1)
    expected = draw()
    seed_generators(1)
    assert source.probe().stable == {}
    assert draw() == expected
