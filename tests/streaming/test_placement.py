"""The budgets of a machine, and the tiers that follow from them."""

from itertools import pairwise
from types import SimpleNamespace

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

from frogzmq.devices.accelerator import Accelerator
from frogzmq.errors import ConfigError
from frogzmq.streaming import budgets
from frogzmq.streaming.blocks import find_blocks
from frogzmq.streaming.budgets import choose_budgets
from frogzmq.streaming.placement import RAM_BUFFER_BLOCKS, Budgets, ModelSize, Tier, place

GB = 10**9
CPU, GPU, MPS = torch.device("cpu"), torch.device("cuda", 1), torch.device("mps", 0)
SIZE = ModelSize(10, {f"layers.{index}": 10 for index in range(12)})


def letters(placement):
    return "".join(
        {Tier.DEVICE: "G", Tier.RAM: "r", Tier.DISK: "."}[each] for each in placement.tiers.values()
    )


@pytest.mark.parametrize(
    ("limits", "expected"),
    [
        (Budgets(130, 130), "GGGGGGGGGGGG"),
        (Budgets(130, 70), "GGGGGGGGGGGG"),
        (Budgets(129, 70), "..G..G..G..G"),
        (Budgets(70, 70, ram=80), ".rG.rG.rG.rG"),
        (Budgets(0, 0, ram=1000), "rrrrrrrrrrrr"),
        (Budgets(0, 0, ram=0), "............"),
    ],
)
def test_tiers_are_filled_in_order_and_interleaved(limits, expected):
    assert letters(place(SIZE, limits)) == expected


@given(st.lists(st.integers(1, 100), min_size=1, max_size=40), st.integers(0, 3000), st.integers(0, 3000))
def test_weights_and_buffers_stay_within_the_budgets(sizes, device, ram):
    size = ModelSize(50, {str(index): each for index, each in enumerate(sizes)})
    placement = place(size, Budgets(device, device, ram))
    assert sum(map(placement.bytes_in, Tier)) == size.total
    assert placement.is_streamed == (size.total > device)
    if placement.is_streamed and placement.blocks_in(Tier.DEVICE):
        assert placement.bytes_in(Tier.DEVICE) + 2 * max(sizes) <= device
    if placement.blocks_in(Tier.RAM):
        assert placement.bytes_in(Tier.RAM) + RAM_BUFFER_BLOCKS * max(sizes) <= ram


@pytest.mark.parametrize("resident", range(1, 10))
def test_resident_blocks_are_evenly_spaced(resident):
    placement = place(SIZE, Budgets(0, 30 + 10 * resident))
    indices = [index for index, letter in enumerate(letters(placement)) if letter == "G"]
    gaps = [second - first for first, second in pairwise([-1, *indices])]
    assert len(indices) == resident
    assert max(gaps) - min(gaps) <= 1


def test_description_names_each_tier_and_a_budget_that_is_too_small():
    assert place(SIZE, Budgets(130, 130)).describe("cpu") == "All 130 B of weights stay in RAM."
    assert place(SIZE, Budgets(70, 70, ram=80)).describe("cuda:0") == (
        "The weights (130 B) exceed the budget of 70 B on cuda:0, so they are streamed: 50 B on cuda:0 (4 of "
        "12 blocks), 40 B in RAM (4 of 12 blocks), 40 B on disk (4 of 12 blocks)."
    )
    assert "They still use 30 B in RAM" in place(SIZE, Budgets(5, 5)).describe("cpu")


def test_only_a_lack_of_free_memory_makes_a_placement_impossible():
    assert place(SIZE, Budgets(5, 5)).is_possible
    assert place(SIZE, Budgets(21, 15, free=30)).is_possible
    assert not place(SIZE, Budgets(20, 14, free=29)).is_possible


def test_only_repeated_blocks_are_streamed():
    def block():
        return nn.Sequential(nn.Linear(2, 2), nn.Embedding(2, 2), nn.Linear(2, 2))

    model = nn.ModuleDict(
        {
            "layers": nn.ModuleList([block(), block()]),
            "only": nn.ModuleList([block()]),
            "head": nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2)),
        }
    )
    assert find_blocks(model, shared=["layers.1.2.weight"]) == {
        "layers.0": ["layers.0.0.weight", "layers.0.2.weight"],
        "layers.1": ["layers.1.0.weight"],
    }


@pytest.mark.parametrize(
    ("largest", "shape", "is_streamed"),
    [
        ((128, 64), (16, 4), False),
        ((128, 64), (32, 64), True),
        ((128, 1536, 2048), (128, 2048), False),
        ((128, 1536, 2048), (512, 2048), True),
    ],
    ids=["coefficients", "projection of a tiny model", "router", "projection beside fused experts"],
)
def test_small_matrices_are_not_streamed(largest, shape, is_streamed):
    def block():
        weights = [torch.empty(size, device="meta") for size in (largest, shape)]
        return nn.ModuleDict({"weights": nn.ParameterList(weights)})

    assert ("0.weights.1" in find_blocks(nn.ModuleList([block(), block()]))["0"]) == is_streamed


@pytest.fixture
def machine(monkeypatch):
    """A machine with 20 GB of free RAM, and 10 GB on its GPU."""
    monkeypatch.setattr(budgets, "available_memory", lambda: 20 * GB)
    monkeypatch.setattr(Accelerator, "free_memory", lambda self: 10 * GB)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: SimpleNamespace(is_integrated=0))
    monkeypatch.delenv("FROGZMQ_MAX_MEMORY", raising=False)


@pytest.mark.usefixtures("machine")
@pytest.mark.parametrize(
    ("device", "argument", "variable", "expected"),
    [
        (CPU, None, "", Budgets(14 * GB, 10 * GB, None, 20 * GB)),
        (GPU, None, "", Budgets(7 * GB, 5 * GB, 14 * GB, 10 * GB)),
        (MPS, None, "", Budgets(14 * GB, 10 * GB, None, 20 * GB)),
        (CPU, {0: "8GB", "cpu": "3GB"}, "", Budgets(3 * GB, 3 * GB)),
        (GPU, {0: "8GB", 1: 2 * GB, "cpu": "3GB", "disk": "1TB"}, "", Budgets(2 * GB, 2 * GB, 3 * GB)),
        (GPU, {"cuda:1": "1GiB"}, "", Budgets(1 << 30, 1 << 30, 14 * GB)),
        (GPU, {0: "8GB"}, "", Budgets(8 * GB, 8 * GB, 14 * GB)),
        (GPU, {0: "8GB"}, "0=2GB,1=9GB", Budgets(8 * GB, 8 * GB, 14 * GB)),
        (GPU, {2: "8GB"}, "", Budgets(7 * GB, 5 * GB, 14 * GB, 10 * GB)),
        (GPU, {"cpu": 0}, "", Budgets(7 * GB, 5 * GB, 0, 10 * GB)),
        (MPS, {"mps": "4GB"}, "", Budgets(4 * GB, 4 * GB)),
        (MPS, {0: "1GB", "cpu": "4GB"}, "", Budgets(4 * GB, 4 * GB)),
        (CPU, "1.5GB", "", Budgets(1_500_000_000, 1_500_000_000)),
        (GPU, None, "4GB", Budgets(4 * GB, 4 * GB, 14 * GB)),
        (GPU, None, "4GB,cpu=6GB,", Budgets(4 * GB, 4 * GB, 6 * GB)),
        (GPU, None, " 1=4GB, CPU = 6 GB ", Budgets(4 * GB, 4 * GB, 6 * GB)),
        (GPU, {1: "3GB", "cpu": "9GB"}, "1=4GB,cpu=6GB", Budgets(3 * GB, 3 * GB, 6 * GB)),
    ],
)
def test_budgets_follow_the_free_memory_unless_they_are_set(
    monkeypatch, device, argument, variable, expected
):
    monkeypatch.setenv("FROGZMQ_MAX_MEMORY", variable)
    assert choose_budgets(device, argument) == expected


@pytest.mark.usefixtures("machine")
def test_processes_of_one_machine_divide_its_ram():
    assert choose_budgets(CPU, processes=2) == Budgets(7 * GB, 5 * GB, None, 10 * GB)
    assert choose_budgets(GPU, processes=2) == Budgets(7 * GB, 5 * GB, 7 * GB, 10 * GB)


@pytest.mark.usefixtures("machine")
@pytest.mark.parametrize(
    ("argument", "variable", "message"),
    [
        ({"gpu": "1GB"}, "", "max_memory: 'gpu' is not a device"),
        ({"cpu": -1}, "", "max_memory: -1 is not a size"),
        ({"cpu": None}, "", "max_memory: None is not a size"),
        (0.5, "", "max_memory: 0.5 is not a size"),
        (None, "1,5GB", "FROGZMQ_MAX_MEMORY: '1,5GB' has two sizes"),
        (None, "lots", "FROGZMQ_MAX_MEMORY: 'lots' is not a size"),
        (None, "cpu=8 gigs", "FROGZMQ_MAX_MEMORY: '8 gigs' is not a size"),
        (None, "ram=8GB", "FROGZMQ_MAX_MEMORY: 'ram' is not a device.* 0=10GiB,cpu=24GiB"),
    ],
)
def test_invalid_limit_is_refused_with_its_source(monkeypatch, argument, variable, message):
    monkeypatch.setenv("FROGZMQ_MAX_MEMORY", variable)
    with pytest.raises(ConfigError, match=message):
        choose_budgets(CPU, argument)


@pytest.mark.usefixtures("machine")
def test_device_with_unknown_free_memory_needs_a_limit(monkeypatch):
    monkeypatch.setattr(Accelerator, "free_memory", lambda self: None)
    with pytest.raises(ConfigError, match="free memory of cuda:1 is unknown. Pass max_memory={1: "):
        choose_budgets(GPU)


@pytest.mark.usefixtures("machine")
@pytest.mark.parametrize(
    ("argument", "expected"),
    [
        (None, Budgets(14 * GB, 10 * GB, None, 20 * GB)),
        ({1: "3GB"}, Budgets(3 * GB, 3 * GB)),
        ({1: "3GB", "cpu": "2GB"}, Budgets(2 * GB, 2 * GB)),
    ],
)
def test_unified_memory_is_counted_once(monkeypatch, argument, expected):
    monkeypatch.setattr(torch.version, "hip", None)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: SimpleNamespace(is_integrated=1))
    assert choose_budgets(GPU, argument) == expected


@pytest.mark.usefixtures("machine")
def test_jobs_divide_only_the_default_budgets_for_ram(monkeypatch):
    monkeypatch.setenv("FROGZMQ_MEMORY_SHARE", "50.00%")
    assert choose_budgets(CPU) == Budgets(7 * GB, 5 * GB, None, 10 * GB)
    assert choose_budgets(GPU, processes=2) == Budgets(7 * GB, 5 * GB, 3.5 * GB, 10 * GB)
    assert choose_budgets(GPU, {1: "8GB", "cpu": "16GB"}, processes=2) == Budgets(8 * GB, 8 * GB, 16 * GB)


@pytest.mark.usefixtures("machine")
@pytest.mark.parametrize("share", ["0.5", "0%", "200%"])
def test_invalid_share_is_refused(monkeypatch, share):
    monkeypatch.setenv("FROGZMQ_MEMORY_SHARE", share)
    with pytest.raises(ConfigError, match=f"FROGZMQ_MEMORY_SHARE: '{share}' is not a share"):
        choose_budgets(CPU)
