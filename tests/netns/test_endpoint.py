"""The rendezvous endpoint of torchrun in every spelling, for machines that know nobody."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.launchers import Machine, until
from support.leftovers import wait_gone
from support.netns import Lan, _ip, refusal

pytestmark = [pytest.mark.netns, pytest.mark.torch, pytest.mark.slow, pytest.mark.timeout(300)]

SECOND = "10.77.3.201"
SPELLINGS = {
    "address": Lan.address(0),
    "short name": "spare-box",
    "upper case": "SPARE-BOX:29400",  # the port of torch's own rendezvous
    "full name": "spare-box.tail1234.example.net:29650",
    "second address": SECOND,
}
RANK = "import os; print('rank', os.environ['RANK'], 'of', os.environ['WORLD_SIZE'], flush=True)"


@pytest.fixture
def lan() -> Iterator[Lan]:
    """Two machines; the first has two addresses, and names for one of them."""
    if refusal():
        pytest.skip(refusal())
    with Lan(2) as lan:
        _ip("-n", lan.name(0), "address", "add", f"{SECOND}/24", "dev", "eth0")
        lan.names[lan.address(0)] = "spare-box.tail1234.example.net spare-box"
        yield lan


def start(machine: Machine, endpoint: str) -> None:
    """torchrun with one rank on each of two machines."""
    machine.start(
        "torch.distributed.run",
        "--nnodes",
        "2",
        "--nproc-per-node",
        "1",
        "--rdzv-backend",
        "frogzmq",
        "--rdzv-id",
        "spelt",
        "--rdzv-endpoint",
        endpoint,
        "--no-python",
        "python3",
        "-c",
        RANK,
    )


def begins(lan: Lan, folder: Path, endpoint: str) -> float:
    """Two machines that know nobody find each other by the endpoint; seconds until the job is over."""
    folder.mkdir()
    machines = [Machine(lan, folder, number, []) for number in range(2)]
    began = time.monotonic()
    try:
        for machine in machines:
            start(machine, endpoint)
        until("both ranks", 60, lambda: all("of 2" in machine.text for machine in machines), machines)
        took = time.monotonic() - began
        for machine in machines:
            assert machine.launchers[0].wait(60) == 0, machine.story
        wait_gone([machine.runtime for machine in machines], 20)
        return took
    finally:
        for machine in machines:
            machine.cut_power()


def test_a_name_in_upper_case_and_one_that_leads_nowhere(lan: Lan, tmp_path: Path) -> None:
    begins(lan, tmp_path / "upper", SPELLINGS["upper case"])
    (tmp_path / "nowhere").mkdir()
    lost = Machine(lan, tmp_path / "nowhere", 0, [])
    start(lost, "no-such-box.invalid:29650")
    assert lost.launchers[0].wait(60) != 0
    assert "Cannot resolve the host name 'no-such-box.invalid'" in lost.text


@pytest.mark.usefixtures("exhaustive")
@pytest.mark.timeout(600)
def test_every_spelling_starts_a_job(lan: Lan, tmp_path: Path) -> None:
    took = {}
    for number, (name, endpoint) in enumerate(SPELLINGS.items()):
        took[name] = round(begins(lan, tmp_path / str(number), endpoint), 1)
    lost = Machine(lan, tmp_path, 0, [])
    began = time.monotonic()
    start(lost, "no-such-box.invalid:29650")
    lost.launchers[0].wait(60)
    took["leads nowhere"] = round(time.monotonic() - began, 1)
    print("seconds until the ranks run, or the error:", took)
    assert "Cannot resolve the host name 'no-such-box.invalid'" in lost.text
    assert took.pop("leads nowhere") < 10
    assert max(took.values()) < 15
