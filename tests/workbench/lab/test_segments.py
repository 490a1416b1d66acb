"""TCP streams cross emulated links intact, even if segments are lost, delayed or dropped.

Checksums are not verified on these links, as with checksum offloading. A segment that the emulator splits or
numbers incorrectly would therefore corrupt the stream instead of being discarded.
"""

from __future__ import annotations

import json
import subprocess
import sys

import psutil
import pytest
from support.networks.labs import lab_name
from support.running.waiting import wait_until

from frogzmq.workbench.lab.emulator import LinkStats
from frogzmq.workbench.lab.lab import Lab, unavailable_reason
from frogzmq.workbench.lab.layout import Layout

pytestmark = [pytest.mark.integration, pytest.mark.netns, pytest.mark.timeout(120)]

STREAM = """
import hashlib, json, random, socket, sys, time
mode, size = sys.argv[1], int(sys.argv[2])
if mode == "receive":
    server = socket.create_server(("", 5001))
    print("listening", flush=True)
    connection, _ = server.accept()
    connection.settimeout(60)
    digest, received = hashlib.sha256(), 0
    while block := connection.recv(1 << 16):
        start_time = time.perf_counter() if received == 0 else start_time
        digest.update(block)
        received += len(block)
    elapsed_s = time.perf_counter() - start_time
else:
    data = random.Random(size).randbytes(size)
    connection = socket.create_connection((sys.argv[3], 5001), 60)
    connection.settimeout(60)
    rng = random.Random(1)
    offset = 0
    while offset < size:  # Varied write sizes produce bursts that end in a short segment or in mid-segment.
        length = rng.choice([1, 700, 1448, 5000, 65536, 200000])
        connection.sendall(data[offset : offset + length])
        offset += length
    digest, received, elapsed_s = hashlib.sha256(data), size, 0
connection.close()
print(json.dumps([received, digest.hexdigest(), elapsed_s]))
"""


@pytest.fixture(autouse=True)
def _skip_if_unavailable() -> None:
    if unavailable_reason():
        pytest.skip(unavailable_reason())


def layout(path: dict[str, object], **host: object) -> Layout:
    """Return a layout of two machines with 60 Mbit/s links. ``host`` overrides the second one's settings."""
    rows = [{"name": name, "up": "60Mbit", "down": "60Mbit"} for name in "ab"]
    rows[1].update(host)  # type: ignore[arg-type]
    return Layout.model_validate({"hosts": rows, "paths": [{"between": ["a", "b"], "delay": "3ms", **path}]})


def stream(lab: Lab, source: int, size: int) -> tuple[float, LinkStats]:
    """Send a stream and check that it arrives intact. Return its duration in seconds and the counters."""
    script = [sys.executable, "-c", STREAM]
    command = lab.command(1 - source, [*script, "receive", str(size)])
    sink = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    assert sink.stdout is not None
    assert sink.stdout.readline() == "listening\n"
    send_command = lab.command(source, [*script, "send", str(size), lab.address(1 - source)])
    sent = subprocess.run(send_command, capture_output=True, text=True, timeout=90, check=True)
    *received, elapsed_s = json.loads(sink.communicate(timeout=90)[0])
    assert received == json.loads(sent.stdout)[:2]
    stats = settled_stats(lab, source)
    assert stats.overflow == 0
    return elapsed_s, stats


def settled_stats(lab: Lab, source: int) -> LinkStats:
    """Return the counters once no packet is in flight. The packets that close a stream follow its data."""

    def read_if_settled() -> LinkStats | None:
        stats = lab.emulator.stats()
        link_counters = stats.down[1 - source]
        dropped = link_counters.dropped
        for uplink, counters in zip(lab.layout.uplinks, stats.uplinks, strict=True):
            if lab.layout.hosts[1 - source].name in uplink.hosts:
                dropped += counters["down"].dropped
        is_settled = link_counters.packets + dropped == stats.paths[source][1 - source].packets
        return stats if is_settled else None

    return wait_until(read_if_settled, lambda: f"the counters to agree: {lab.emulator.stats()}")


CASES = [
    pytest.param({}, {}, id="lossless"),
    pytest.param({"loss": "3%"}, {}, id="lost"),
    pytest.param({"jitter": "4ms", "loss": "0.3%"}, {}, id="jitter"),
    pytest.param({}, {"down": "20Mbit", "queue": "8KiB"}, id="dropped"),
]


@pytest.mark.table("networks", in_ci=["lost"])
@pytest.mark.parametrize(("path", "host"), CASES)
def test_stream_arrives_intact(path: dict[str, object], host: dict[str, object]) -> None:
    with Lab(layout(path, **host), lab_name()) as lab:
        stats = stream(lab, 0, 3_000_000)[1]
        read = lab.command(1, ["cat", "/sys/class/net/frog0/statistics/rx_bytes"])
        rx_bytes = int(subprocess.run(read, capture_output=True, timeout=10, check=True).stdout)
    path_counters = stats.paths[0][1]
    # Each segment is counted with its own headers: 1,500 bytes for 1,448 bytes of payload.
    assert path_counters.packets + path_counters.lost >= 3_000_000 / 1448
    assert path_counters.bytes >= 3_000_000 * 1500 / 1448 * (1 - path_counters.lost / path_counters.packets)
    assert path_counters.bytes <= path_counters.packets * 1500
    assert (path_counters.lost > 0) == ("loss" in path)
    if "loss" in path:
        loss_rate = float(str(path["loss"]).rstrip("%")) / 100
        assert path_counters.lost / (path_counters.packets + path_counters.lost) == pytest.approx(
            loss_rate, rel=0.8, abs=0.002
        )
    assert (stats.down[1].dropped > 0) == ("down" in host)
    link_counters = stats.down[1]
    assert link_counters.packets + link_counters.dropped == path_counters.packets
    # Dropped packets must not reach the receiver. A burst is delivered with one header for all its segments.
    assert link_counters.bytes * (1 - 52 / 1500) <= rx_bytes <= link_counters.bytes


def test_bursts_are_rate_limited_like_individual_segments() -> None:
    """A stream of large bursts cannot exceed the bandwidth, whether the uplink or the downlink limits it."""
    with Lab(layout({}, up="16Mbit", down="24Mbit"), lab_name()) as lab:
        for source, rate in ((0, 24e6), (1, 16e6)):
            size = int(rate / 8)
            lab.emulator.reset()
            elapsed_s, stats = stream(lab, source, size)
            link_counters = stats.down[1] if source == 0 else stats.up[1]
            assert link_counters.bytes >= size * 1500 / 1448 * 0.999
            assert elapsed_s >= size * 1500 / 1448 * 8 / rate * 0.97


@pytest.mark.slow
@pytest.mark.exhaustive
def test_emulator_keeps_up_with_four_saturated_machines() -> None:
    """Each machine sends and receives 200 Mbit/s, on two CPU cores that are shared with the emulator."""
    rows = [{"name": name, "up": "200Mbit", "down": "200Mbit"} for name in "abcd"]
    with Lab(Layout.model_validate({"hosts": rows, "delay": "2ms"}), lab_name()) as lab:
        script = [sys.executable, "-c", STREAM]
        size = 100_000_000
        sinks = [
            subprocess.Popen(lab.command(i, [*script, "receive", "1"]), stdout=subprocess.PIPE, text=True)
            for i in range(4)
        ]
        for sink in sinks:
            assert sink.stdout is not None
            assert sink.stdout.readline() == "listening\n"
        senders = [
            subprocess.Popen(
                lab.command(i, [*script, "send", str(size), lab.address((i + 1) % 4)]),
                stdout=subprocess.PIPE,
                text=True,
            )
            for i in range(4)
        ]
        sent = [json.loads(sender.communicate(timeout=100)[0]) for sender in senders]
        received = [json.loads(sink.communicate(timeout=100)[0]) for sink in sinks]
        cpu_s = sum(psutil.Process(lab.emulator_processes[0].pid).cpu_times()[:2])
        assert [received[(i + 1) % 4][:2] for i in range(4)] == [report[:2] for report in sent]
        assert lab.emulator.stats().overflow == 0
        assert cpu_s < 0.75 * size * 8 / 200e6  # Less than 75 % of the minimum transfer time.


@pytest.mark.table("networks", in_ci=["ab"])
@pytest.mark.parametrize("behind", ["a", "b", "ab"])
def test_stream_arrives_intact_through_shared_uplinks(behind: str) -> None:
    link = {"up": "30Mbit", "down": "15Mbit", "queue": "8KiB"}
    uplinks = [{"name": f"uplink-{name}", "hosts": [name], **link} for name in behind]
    data = layout({"loss": "1%"}).to_file_data() | {"uplinks": uplinks}
    with Lab(Layout.model_validate(data), lab_name()) as lab:
        stats = stream(lab, 0, 1_000_000)[1]
    assert stats.paths[0][1].lost > 0
    assert any(counters.dropped for uplink in stats.uplinks for counters in uplink.values())
