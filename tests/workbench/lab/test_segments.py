"""TCP streams over emulated links: what comes out is what went in, whatever became of its segments.

The links pass checksums on unchecked, as a card that offloads them would; so a segment cut or numbered
wrongly would not be dropped, it would be believed.
"""

from __future__ import annotations

import json
import subprocess
import sys
import time

import psutil
import pytest
from support.labs import lab_name

from frogzmq.workbench.lab.emulator import LinkStats
from frogzmq.workbench.lab.lab import Lab, unavailable_reason
from frogzmq.workbench.lab.layout import Layout

pytestmark = [pytest.mark.netns, pytest.mark.timeout(120)]

STREAM = """
import hashlib, json, random, socket, sys, time
what, size = sys.argv[1], int(sys.argv[2])
if what == "take":
    server = socket.create_server(("", 5001))
    print("listening", flush=True)
    link, _ = server.accept()
    link.settimeout(60)
    digest, got = hashlib.sha256(), 0
    while more := link.recv(1 << 16):
        began = time.perf_counter() if got == 0 else began
        digest.update(more)
        got += len(more)
    took = time.perf_counter() - began
else:
    data = random.Random(size).randbytes(size)
    link = socket.create_connection((sys.argv[3], 5001), 60)
    link.settimeout(60)
    step = random.Random(1)
    at = 0
    while at < size:  # pieces of every length: bursts that end in a short segment, and in the middle of one
        length = step.choice([1, 700, 1448, 5000, 65536, 200000])
        link.sendall(data[at : at + length])
        at += length
    digest, got, took = hashlib.sha256(data), size, 0
link.close()
print(json.dumps([got, digest.hexdigest(), took]))
"""


@pytest.fixture(autouse=True)
def _permitted() -> None:
    if unavailable_reason():
        pytest.skip(unavailable_reason())


def layout(path: dict[str, object], **host: object) -> Layout:
    """Two hosts of 60 Mbit/s, the second with ``host``'s values."""
    rows = [{"name": name, "up": "60Mbit", "down": "60Mbit"} for name in "ab"]
    rows[1].update(host)  # type: ignore[arg-type]
    return Layout.model_validate({"hosts": rows, "paths": [{"between": ["a", "b"], "delay": "3ms", **path}]})


def stream(lab: Lab, source: int, size: int) -> tuple[float, LinkStats]:
    """Seconds from first to last byte, and the links' counters; everything arrives as it was sent."""
    start = [sys.executable, "-c", STREAM]
    command = lab.command(1 - source, [*start, "take", str(size)])
    sink = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    assert sink.stdout is not None
    assert sink.stdout.readline() == "listening\n"
    give = lab.command(source, [*start, "give", str(size), lab.address(1 - source)])
    sent = subprocess.run(give, capture_output=True, text=True, timeout=90, check=True)
    *got, took = json.loads(sink.communicate(timeout=90)[0])
    assert got == json.loads(sent.stdout)[:2]
    stats = settled(lab, source)
    assert stats.overflow == 0
    return took, stats


def settled(lab: Lab, source: int) -> LinkStats:
    """The counters once nothing is on its way any more: the last words come after its bytes."""
    deadline = time.monotonic() + 10
    while True:
        stats = lab.emulator.stats()
        way = stats.paths[source][1 - source]
        line = stats.down[1 - source]
        if line.packets + line.dropped == way.packets or time.monotonic() > deadline:
            return stats
        time.sleep(0.02)


CASES = [
    pytest.param({}, {}, id="untouched"),
    pytest.param({"loss": "3%"}, {}, id="lost"),
    pytest.param({"jitter": "4ms", "loss": "0.3%"}, {}, id="jitter"),
    pytest.param({}, {"down": "20Mbit", "queue": "8KiB"}, id="dropped"),
]


@pytest.mark.parametrize(("path", "host"), CASES)
def test_a_stream_arrives_as_it_was_sent(path: dict[str, object], host: dict[str, object]) -> None:
    with Lab(layout(path, **host), lab_name()) as lab:
        stats = stream(lab, 0, 3_000_000)[1]
        read = lab.command(1, ["cat", "/sys/class/net/frog0/statistics/rx_bytes"])
        taken = int(subprocess.run(read, capture_output=True, timeout=10, check=True).stdout)
    way = stats.paths[0][1]
    # 1,448 bytes of payload in 1,500: each segment is counted with headers of its own
    assert way.packets + way.lost >= 3_000_000 / 1448
    assert way.bytes >= 3_000_000 * 1500 / 1448 * (1 - way.lost / way.packets)
    assert way.bytes <= way.packets * 1500
    assert (way.lost > 0) == ("loss" in path)
    if "loss" in path:
        share = float(str(path["loss"]).rstrip("%")) / 100
        assert way.lost / (way.packets + way.lost) == pytest.approx(share, rel=0.8, abs=0.002)
    assert (stats.down[1].dropped > 0) == ("down" in host)
    line = stats.down[1]
    assert line.packets + line.dropped == way.packets
    # What was dropped did not arrive by another way. A burst comes with one header for all of its segments.
    assert line.bytes * (1 - 52 / 1500) <= taken <= line.bytes


def test_bursts_take_the_time_of_their_segments() -> None:
    """A stream of large bursts is no faster than the line, whichever way the line is narrow."""
    with Lab(layout({}, up="16Mbit", down="24Mbit"), lab_name()) as lab:
        for source, rate in ((0, 24e6), (1, 16e6)):
            size = int(rate / 8)
            lab.emulator.reset()
            took, stats = stream(lab, source, size)
            line = stats.down[1] if source == 0 else stats.up[1]
            assert line.bytes >= size * 1500 / 1448 * 0.999
            assert took >= size * 1500 / 1448 * 8 / rate * 0.97


@pytest.mark.slow
@pytest.mark.usefixtures("exhaustive")
def test_four_hosts_keep_their_lines_full_both_ways() -> None:
    """200 Mbit/s in and out of each of four hosts, on two cores that the hosts themselves need too."""
    rows = [{"name": name, "up": "200Mbit", "down": "200Mbit"} for name in "abcd"]
    with Lab(Layout.model_validate({"hosts": rows, "delay": "2ms"}), lab_name()) as lab:
        start = [sys.executable, "-c", STREAM]
        size = 100_000_000
        sinks = [
            subprocess.Popen(lab.command(i, [*start, "take", "1"]), stdout=subprocess.PIPE, text=True)
            for i in range(4)
        ]
        for sink in sinks:
            assert sink.stdout is not None
            assert sink.stdout.readline() == "listening\n"
        givers = [
            subprocess.Popen(
                lab.command(i, [*start, "give", str(size), lab.address((i + 1) % 4)]),
                stdout=subprocess.PIPE,
                text=True,
            )
            for i in range(4)
        ]
        sent = [json.loads(giver.communicate(timeout=100)[0]) for giver in givers]
        got = [json.loads(sink.communicate(timeout=100)[0]) for sink in sinks]
        used = sum(psutil.Process(lab.manifest.emulator).cpu_times()[:2])
        assert [got[(i + 1) % 4][:2] for i in range(4)] == [each[:2] for each in sent]
        assert lab.emulator.stats().overflow == 0
        assert used < 0.75 * size * 8 / 200e6  # of the time that the lines are busy at the least
