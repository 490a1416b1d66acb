"""The cost of an idle peer and of importing the package. Startup times are only printed, not asserted."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest
from support.peers.processes import ROOT, Fleet

pytestmark = pytest.mark.integration

IMPORT_SCRIPT = """
import json, sys, time
import torch, torch.distributed
before = set(sys.modules)
started = time.process_time()
import frogzmq
spent = time.process_time() - started
print(json.dumps({"cpu_s": spent, "loaded": sorted(set(sys.modules) - before)}))
"""


@pytest.mark.cold_start  # it measures the peer's start-up or memory
def test_idle_peer_uses_little_memory_and_cpu(fleet: Fleet) -> None:
    startup_times = []
    for _ in range(3):
        started = time.monotonic()
        peer = fleet.start()
        startup_times.append(time.monotonic() - started)
    before = peer.peek()["process"]
    started = time.monotonic()
    time.sleep(5.0)
    after = peer.peek()["process"]
    elapsed_s = time.monotonic() - started
    cpu = (after["cpu_s"] - before["cpu_s"]) / elapsed_s
    print(
        f"ready in {min(startup_times):.2f} s (of {[f'{t:.2f}' for t in startup_times]}), "
        f"{after['rss_bytes'] / 1e6:.0f} MB resident, {100 * cpu:.3f} % of a core, "
        f"{after['threads']} threads"
    )
    assert after["rss_bytes"] < 60e6
    assert cpu < 0.05, "an idle peer must not poll"


@pytest.mark.linux
@pytest.mark.cold_start  # it measures the peer's start-up or memory
def test_numpy_is_loaded_for_the_first_rank(fleet: Fleet) -> None:
    peer = fleet.start()
    maps = Path(f"/proc/{peer.pid}/maps")
    assert "numpy" not in maps.read_text()
    with peer.local(torch="2.13") as rank:
        rank.peek()  # the peer replies only after it has imported NumPy
        assert "numpy" in maps.read_text()


@pytest.mark.torch
@pytest.mark.cold_start  # it measures the peer's start-up or memory
def test_importing_frogzmq_loads_no_heavy_dependencies() -> None:
    env = os.environ | {"PYTHONPATH": os.fspath(ROOT), "TORCH_DEVICE_BACKEND_AUTOLOAD": "0"}
    result = subprocess.run(
        [sys.executable, "-c", IMPORT_SCRIPT],
        env=env,
        capture_output=True,
        text=True,
        timeout=100,
        check=True,
    )
    report = json.loads(result.stdout)
    print(f"import frogzmq: {1000 * report['cpu_s']:.1f} ms beyond torch, loading {report['loaded']}")
    assert "frogzmq.backend.register" in report["loaded"]
    assert not {"zmq", "pydantic", "blake3", "frogzmq.fabric.client"} & set(report["loaded"])
