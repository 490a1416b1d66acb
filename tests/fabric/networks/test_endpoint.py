"""Machines with no configured peers rendezvous through any form of torchrun's ``--rdzv-endpoint``."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.networks.launchers import Machine, diagnose
from support.networks.netns import Lan, netns_unavailable_reason
from support.running.leftovers import wait_until_exited
from support.running.waiting import wait_until

from frogzmq.workbench.lab import namespaces

pytestmark = [
    pytest.mark.integration,
    pytest.mark.netns,
    pytest.mark.torch,
    pytest.mark.slow,
    pytest.mark.timeout(300),
]

SECOND_ADDRESS = "10.77.3.201"
ENDPOINTS = {
    "address": Lan.address(0),
    "short name": "spare-box",
    "upper case": "SPARE-BOX:29400",  # The default port of PyTorch's own rendezvous.
    "full name": "spare-box.tail1234.example.net:29650",
    "second address": SECOND_ADDRESS,
}
RANK = "import os; print('rank', os.environ['RANK'], 'of', os.environ['WORLD_SIZE'], flush=True)"


@pytest.fixture
def lan() -> Iterator[Lan]:
    """Two machines. The first has two addresses, and host names for one of them."""
    if netns_unavailable_reason():
        pytest.skip(netns_unavailable_reason())
    with Lan(2) as lan:
        namespaces.bring_up(lan.name(0), "eth0", f"{SECOND_ADDRESS}/24")
        lan.names[lan.address(0)] = "spare-box.tail1234.example.net spare-box"
        yield lan


def start_torchrun(machine: Machine, endpoint: str) -> None:
    """Start torchrun on one machine of a two-machine job, with one rank."""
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


def time_job_start(lan: Lan, directory: Path, endpoint: str) -> float:
    """Run a job on two machines that know only ``endpoint``. Return the seconds until both ranks run."""
    directory.mkdir()
    machines = [Machine(lan, directory, number, []) for number in range(2)]
    start_time = time.monotonic()
    try:
        for machine in machines:
            start_torchrun(machine, endpoint)
        wait_until(
            lambda: all("of 2" in machine.text for machine in machines), diagnose("both ranks", machines)
        )
        elapsed_s = time.monotonic() - start_time
        for machine in machines:
            assert machine.launchers[0].wait(60) == 0, machine.diagnostics
        wait_until_exited([machine.runtime for machine in machines])
        return elapsed_s
    finally:
        for machine in machines:
            machine.cut_power()


@pytest.mark.table("networks")
def test_uppercase_host_name_works_and_an_unresolvable_one_is_reported(lan: Lan, tmp_path: Path) -> None:
    time_job_start(lan, tmp_path / "upper", ENDPOINTS["upper case"])
    (tmp_path / "unresolvable").mkdir()
    machine = Machine(lan, tmp_path / "unresolvable", 0, [])
    start_torchrun(machine, "no-such-box.invalid:29650")
    assert machine.launchers[0].wait(60) != 0
    assert "Cannot resolve the host name 'no-such-box.invalid'" in machine.text


@pytest.mark.exhaustive
@pytest.mark.timeout(600)
def test_every_form_of_endpoint_starts_a_job(lan: Lan, tmp_path: Path) -> None:
    elapsed_s = {}
    for number, (name, endpoint) in enumerate(ENDPOINTS.items()):
        elapsed_s[name] = round(time_job_start(lan, tmp_path / str(number), endpoint), 1)
    machine = Machine(lan, tmp_path, 0, [])
    start_time = time.monotonic()
    start_torchrun(machine, "no-such-box.invalid:29650")
    machine.launchers[0].wait(60)
    elapsed_s["unresolvable"] = round(time.monotonic() - start_time, 1)
    print("Seconds until the ranks ran or the error was reported:", elapsed_s)
    assert "Cannot resolve the host name 'no-such-box.invalid'" in machine.text
    assert elapsed_s.pop("unresolvable") < 10
    assert max(elapsed_s.values()) < 15
