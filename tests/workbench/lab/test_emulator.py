"""Emulated links, measured with plain sockets against their configuration, and the lab commands."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import Result
from support.running.waiting import DEADLINE_S, wait_until
from typer.testing import CliRunner

from frogzmq.base.platform.processes import all_pids, command_line_of, is_alive
from frogzmq.errors import ConfigError
from frogzmq.workbench.lab.emulator import LabError
from frogzmq.workbench.lab.lab import Lab, list_labs, take_down, unavailable_reason
from frogzmq.workbench.lab.layout import Layout, load_layout
from frogzmq.workbench.lab.main import app
from frogzmq.workbench.lab.namespaces import command_in

pytestmark = [pytest.mark.integration, pytest.mark.netns, pytest.mark.timeout(120)]
ROOT = Path(__file__).resolve().parents[3]
NAME = f"test-{os.getpid()}"
HEADER_BYTES = 28
"""The size of the IPv4 and UDP headers, which count toward a link's bandwidth."""

PROBE = """
import json, socket, sys, time
mode, peer = sys.argv[1], sys.argv[2]
sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
sock.setsockopt(socket.SOL_SOCKET, 33, 8 << 20)  # SO_RCVBUFFORCE, because a busy machine may read late.
if mode == "echo":
    sock.bind(("", 7))
    print("listening", flush=True)
    while True:
        data, sender = sock.recvfrom(2048)
        sock.sendto(data, sender)
elif mode == "rtt":
    count, gap, out = int(sys.argv[3]), float(sys.argv[4]), []
    sock.settimeout(2)
    for _ in range(count):
        start_time = time.perf_counter()
        sock.sendto(b"x" * 64, (peer, 7))
        try:
            sock.recv(2048)
            out.append(time.perf_counter() - start_time)
        except TimeoutError:
            pass
        time.sleep(gap)
    print(json.dumps(out))
elif mode == "sink":
    sock.bind(("", 9))
    sock.settimeout(60)
    print("listening", flush=True)
    first = last = total = count = 0
    gaps = []
    while True:
        data = sock.recv(2048)
        if data == b"end":
            break
        now = time.perf_counter()
        if count == 0:
            first, total = now, 0
        else:
            total += len(data) + 28
        last = now
        count += 1
        if len(sys.argv) > 3 and count >= int(sys.argv[3]):
            break
    print(json.dumps([count, total * 8 / (last - first) if last > first else 0]))
elif mode == "flood":
    rate, seconds, size = float(sys.argv[3]), float(sys.argv[4]), int(sys.argv[5])
    start_time = time.perf_counter()
    n = 0
    while True:
        now = time.perf_counter() - start_time
        if now >= seconds:
            break
        while n * (size + 28) * 8 < now * rate:
            sock.sendto(b"x" * size, (peer, 9))
            n += 1
        time.sleep(0.0005)
    time.sleep(0.5)
    for _ in range(50):
        sock.sendto(b"end", (peer, 9))
        time.sleep(0.02)
    print(json.dumps(n))
elif mode == "burst":
    n, size = int(sys.argv[3]), int(sys.argv[4])
    for _ in range(n):
        sock.sendto(b"x" * size, (peer, 9))
    time.sleep(2)
    for _ in range(50):
        sock.sendto(b"end", (peer, 9))
        time.sleep(0.02)
    print(json.dumps(n))
"""


def command(*args: str) -> Result:
    """Run ``frogzmq lab`` in this process."""
    return CliRunner().invoke(app, list(args))


def error_output(*args: str) -> str:
    """Run a command that must fail with exit code 2, and return its output."""
    result = command(*args)
    assert result.exit_code == 2
    return result.output


@pytest.fixture(autouse=True)
def _skip_if_unavailable() -> None:
    if unavailable_reason():
        pytest.skip(unavailable_reason())


def layout(**path: object) -> Layout:
    """Return a layout of two machines, with 20 and 40 Mbit/s uplinks and 10 and 30 Mbit/s downlinks."""
    hosts = [
        {"name": "a", "up": "20Mbit", "down": "10Mbit", "queue": "64KiB"},
        {"name": "b", "up": "40Mbit", "down": "30Mbit", "queue": "64KiB"},
    ]
    return Layout.model_validate(
        {"hosts": hosts, "delay": "10ms", "paths": [{"between": ["a", "b"], **path}]}
    )


@pytest.fixture
def lab(request: pytest.FixtureRequest) -> Iterator[Lab]:
    with Lab(layout(**getattr(request, "param", {"delay": "10ms"})), NAME) as lab:
        yield lab


class Probes:
    """Runs the ``PROBE`` script on the two machines of a lab."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab

    def start(self, host: int, *args: object) -> subprocess.Popen[str]:
        command = [sys.executable, "-c", PROBE, *map(str, args)]
        process = subprocess.Popen(self.lab.command(host, command), stdout=subprocess.PIPE, text=True)
        if args[0] in ("echo", "sink"):
            assert process.stdout is not None
            assert process.stdout.readline() == "listening\n"
        return process

    def run(self, host: int, *args: object) -> Any:
        process = self.start(host, *args)
        return json.loads(process.communicate(timeout=60)[0])

    def rtts(self, count: int = 40, gap: float = 0.01, network: str | None = None) -> list[float]:
        """Return the measured RTTs between a and b, in ascending order."""
        echo = self.start(1, "echo", "-")
        try:
            return sorted(self.run(0, "rtt", self.lab.address(1, network), count, gap))
        finally:
            echo.kill()
            echo.communicate()

    def rate(self, source: int, offered: float) -> float:
        """Send at ``offered`` bits per second for two seconds, and return the rate that is received."""
        sink = self.start(1 - source, "sink", "-")
        self.run(source, "flood", self.lab.address(1 - source), offered, 2.0, 1200)
        count, rate = json.loads(sink.communicate(timeout=30)[0])
        assert count > 100
        return float(rate)

    def check_rate(self, source: int, offered: float, expected: float) -> None:
        """Check the received rate. A busy machine distorts it, so a wrong rate is measured again."""
        measure_until(
            lambda: self.rate(source, offered), lambda rate: rate == pytest.approx(expected, rel=0.05)
        )

    def check_min_rtt(self, low: float, high: float, network: str | None = None) -> None:
        """Check that no RTT is below ``low``, and measure until one is not above ``high``."""
        rtts = measure_until(lambda: self.rtts(10, network=network), lambda rtts: rtts[0] <= high)
        assert rtts[0] >= low


def measure_until(measure: Callable[[], Any], is_undisturbed: Callable[[Any], bool]) -> Any:
    """Repeat a measurement until the machine's load has not disturbed it, and return that result."""
    results = []

    def measure_once() -> bool:
        results.append(measure())
        return is_undisturbed(results[-1])

    wait_until(measure_once, lambda: f"the configured value. The last results were {results[-3:]}")
    return results[-1]


@pytest.mark.parametrize("lab", [{"delay": "10ms"}, {"delay": "300us"}], indirect=True)
def test_rtt_is_twice_the_one_way_delay(lab: Lab) -> None:
    expected = 2 * lab.layout.path(0, 1).delay
    rtts = measure_until(Probes(lab).rtts, lambda rtts: rtts[10] <= expected * 1.05 + 1e-3)
    assert len(rtts) == 40
    assert expected <= rtts[0]


@pytest.mark.table("networks")
@pytest.mark.parametrize("lab", [{"delay": "5ms", "jitter": "8ms"}], indirect=True)
def test_jitter_spreads_the_rtts(lab: Lab) -> None:
    hosts = Probes(lab)
    # Each direction adds up to 8 ms. Load can only increase the RTTs.
    rtts = measure_until(
        lambda: hosts.rtts(80),
        lambda rtts: rtts[0] <= 0.016 and rtts[40] <= 0.021 and rtts[70] - rtts[10] <= 0.016,
    )
    assert rtts[0] >= 0.010
    assert rtts[40] >= 0.016
    assert rtts[70] - rtts[10] >= 0.004


def test_each_direction_is_limited_by_its_slowest_link(lab: Lab) -> None:
    hosts = Probes(lab)
    hosts.check_rate(0, 60e6, 20e6)  # a's uplink
    hosts.check_rate(1, 60e6, 10e6)  # a's downlink
    stats = lab.emulator.stats()
    assert stats.up[0].dropped > 0
    assert stats.down[0].dropped > 0
    assert stats.down[1].dropped == 0
    assert stats.overflow == 0
    lab.emulator.reset()
    assert lab.emulator.stats().up[0].bytes == 0


@pytest.mark.table("networks")
@pytest.mark.parametrize("lab", [{"delay": "1ms", "loss": "2%"}], indirect=True)
def test_packets_are_lost_at_the_configured_rate(lab: Lab) -> None:
    hosts = Probes(lab)
    sink = hosts.start(1, "sink", "-")
    sent = hosts.run(0, "flood", lab.address(1), 10e6, 3.0, 300)
    count, _ = json.loads(sink.communicate(timeout=30)[0])
    assert sent > 5000
    lost = lab.emulator.stats().paths[0][1].lost
    assert 0.01 < lost / sent < 0.03  # Allows at least four standard deviations for 2 % of 10,000 packets.
    assert sent - count == pytest.approx(lost, abs=3)  # Some of the "end" packets are lost too.


def test_full_queue_drops_packets(lab: Lab) -> None:
    assert command("set", NAME, "a", "up=1Mbit").exit_code == 0
    hosts = Probes(lab)
    sink = hosts.start(1, "sink", "-")
    hosts.run(0, "burst", lab.address(1), 400, 1000)
    count, _ = json.loads(sink.communicate(timeout=30)[0])
    # The queue holds 64 KiB. More packets get through, because one leaves every 8 ms during the burst.
    assert 65536 / (1000 + HEADER_BYTES) - 1 <= count <= 200
    assert lab.emulator.stats().up[0].dropped == 400 - count


@pytest.mark.table("networks")
def test_links_can_be_changed_while_the_lab_is_running(lab: Lab) -> None:
    hosts = Probes(lab)
    hosts.check_rate(0, 40e6, 20e6)
    slow = layout(delay="30ms")
    slow = slow.model_copy(update={"hosts": [slow.hosts[0].model_copy(update={"up": 2e6}), slow.hosts[1]]})
    lab.emulator.apply(slow)
    hosts.check_rate(0, 8e6, 2e6)
    hosts.check_min_rtt(0.060, 0.064)


def test_set_command_changes_one_link_or_path(lab: Lab) -> None:
    assert command("set", NAME, "a", "up=4Mbit").exit_code == 0
    assert command("set", NAME, "a:b", "delay=25ms").exit_code == 0
    hosts = Probes(lab)
    hosts.check_rate(0, 12e6, 4e6)
    hosts.check_min_rtt(0.050, 0.054)
    assert "Invalid changes 'up'. Write each change as KEY=VALUE" in error_output("set", NAME, "a", "up")
    assert "no machine named 'c'. Its machines: a, b" in error_output("set", NAME, "c", "up=1Mbit")
    assert f"The layout has 4 machines, but lab {NAME} has 2" in error_output("set", NAME, "homes")
    assert json.loads(command("stats", NAME).output)["overflow"] == 0


@pytest.mark.table("networks")
def test_only_traffic_between_buildings_passes_their_shared_uplinks() -> None:
    with Lab(load_layout("buildings"), NAME) as lab:
        send_packets(lab, 0, 1, 3)
        send_packets(lab, 0, 2, 5)
        send_packets(lab, 1, 3, 7)
        wait_until(lambda: [link.packets for link in lab.emulator.stats().down] == [0, 3, 5, 7], "delivery")
        uplinks = json.loads(command("stats", NAME).output)["uplinks"]
        packets = {name: (link["up"]["packets"], link["down"]["packets"]) for name, link in uplinks.items()}
        assert packets == {"east": (12, 0), "west": (0, 12)}
        lab.emulator.reset()
        assert lab.emulator.stats().uplinks[0]["up"].packets == 0
        assert command("set", NAME, "homes").exit_code == 0
        assert "uplinks" not in json.loads(command("stats", NAME).output)


@pytest.mark.table("networks")
@pytest.mark.parametrize(("index", "direction"), [(0, "up"), (1, "down")])
def test_machines_behind_an_uplink_share_its_queue(index: int, direction: str) -> None:
    with Lab(load_layout("buildings"), NAME) as lab:
        # The queue holds 15 packets, so only both machines together fill it. One leaves every 8 s.
        name = lab.layout.uplinks[index].name
        assert command("set", NAME, name, f"{direction}=1kbit", "queue=16KB").exit_code == 0
        send_packets(lab, 0, 2, 15)
        send_packets(lab, 1, 3, 15)
        wait_until(lambda: lab.emulator.stats().uplinks[index][direction].dropped > 0, "a full queue")
        assert lab.emulator.stats().uplinks[index][direction].packets >= 15


def send_packets(lab: Lab, source: int, target: int, count: int) -> None:
    """Send ICMP echo replies of 1,020 bytes, because nothing answers those."""
    script = (
        "from socket import *\n"
        "sock = socket(AF_INET, SOCK_RAW, IPPROTO_ICMP)\n"
        f"for _ in range({count}): sock.sendto(bytes(1000), ({lab.address(target)!r}, 0))"
    )
    subprocess.run(lab.command(source, [sys.executable, "-c", script]), check=True, timeout=DEADLINE_S)


def test_machines_have_host_names_and_an_independent_second_network() -> None:
    vpn = {"name": "vpn", "up": "20Mbit", "down": "20Mbit", "delay": "15ms", "mtu": 1280}
    with_vpn = Layout.model_validate(
        layout(delay="1ms").to_file_data() | {"networks": [vpn], "master": "vpn"}
    )
    with Lab(with_vpn, NAME) as lab:
        hosts = Probes(lab)
        hosts.check_min_rtt(0.002, 0.015)
        hosts.check_min_rtt(0.030, 0.040, network="vpn")
        output = subprocess.run(
            lab.command(1, ["sh", "-c", "hostname; getent hosts a a.vpn; cat /sys/class/net/frog*/mtu"]),
            capture_output=True,
            text=True,
            check=True,
            timeout=30,
        ).stdout
        assert output.split() == ["b", "10.77.0.1", "a", "10.77.1.1", "a.vpn", "1500", "1280"]
        assert command("set", NAME, "vpn", "loss=100%").exit_code == 0
        assert hosts.rtts(1, network="vpn") == []  # The VPN is down, but the primary network is unaffected.
        assert len(hosts.rtts(5)) == 5
        stats = json.loads(command("stats", NAME).output)
        assert stats["networks"]["vpn"]["paths"][0]["1"]["lost"] > 0
        pids = [process.pid for process in lab.emulator_processes]
        with pytest.raises(ConfigError, match=f"same networks as lab {NAME}, which has vpn"):
            lab.manifest.apply_layout(layout())
    assert not any(Path(f"/proc/{pid}").exists() for pid in pids)
    assert not any((Path("/etc/netns") / namespace).exists() for namespace in lab.manifest.namespaces)


def test_detached_lab_runs_until_it_is_taken_down() -> None:
    name = f"{NAME}-detached"
    args = [sys.executable, "-m", "frogzmq", "lab", "up", "lan", "--name", name, "--detach"]
    result = subprocess.run(args, capture_output=True, text=True, cwd=ROOT, timeout=60, check=False)
    try:
        assert result.returncode == 0, result.stderr
        assert f"Stop it with `frogzmq lab down {name}`" in result.stdout
        (manifest,) = [manifest for manifest in list_labs() if manifest.name == name]
        assert all((Path("/run/netns") / namespace).exists() for namespace in manifest.namespaces)
        ping = command_in(manifest.namespaces[0], [sys.executable, "-c", PROBE])
        echo = subprocess.Popen(
            command_in(manifest.namespaces[3], [sys.executable, "-c", PROBE, "echo", "-"]),
            stdout=subprocess.PIPE,
            text=True,
        )
        assert echo.stdout is not None
        assert echo.stdout.readline() == "listening\n"
        probe = subprocess.run(
            [*ping, "rtt", "10.77.0.4", "5", "0"], capture_output=True, timeout=30, check=True
        )
        assert len(json.loads(probe.stdout)) == 5
    finally:
        assert command("down", name).output == f"Lab {name} is down.\n"
    assert echo.wait(DEADLINE_S) != 0
    echo.stdout.close()
    assert name not in [manifest.name for manifest in list_labs()]
    assert f"No lab named '{name}' is running" in error_output("down", name)


def test_invalid_emulator_command_raises_lab_error(lab: Lab) -> None:
    for line in (
        "host 5 up 1 down 1 upq 1 downq 1",
        "path 0 0 delay 1 jitter 0 loss 0",
        "path 0 1",
        "shared 5 up 1 down 1 upq 1 downq 1",
        "behind 0 5",
        "x" * 2000,
    ):
        with pytest.raises(LabError, match="rejected the command|is not responding"):
            lab.emulator.send_command(line)
    assert lab.emulator.stats().overflow == 0


def test_duplicate_lab_name_is_rejected_and_close_removes_everything(lab: Lab) -> None:
    with pytest.raises(ConfigError, match=f"A lab named '{NAME}' is already running"), Lab(lab.layout, NAME):
        pass
    namespaces = lab.manifest.namespaces
    pid = lab.emulator_processes[0].pid
    echo = Probes(lab).start(0, "echo", "-")
    lab.close()
    echo.communicate(timeout=DEADLINE_S)
    assert echo.returncode != 0
    assert not any((Path("/run/netns") / namespace).exists() for namespace in namespaces)
    assert not Path(f"/proc/{pid}").exists() or "Z" in Path(f"/proc/{pid}/stat").read_text()
    assert NAME not in [manifest.name for manifest in list_labs()]


def test_lab_left_by_a_killed_command_can_be_taken_down() -> None:
    name = f"{NAME}-killed"
    process = subprocess.Popen(
        [sys.executable, "-m", "frogzmq", "lab", "up", "lan", "--name", name],
        stdout=subprocess.PIPE,
        text=True,
        cwd=ROOT,
    )
    assert process.stdout is not None
    for line in process.stdout:
        if line.startswith("The lab is up."):
            break
    process.send_signal(signal.SIGKILL)
    process.communicate()
    (manifest,) = [manifest for manifest in list_labs() if manifest.name == name]
    assert all((Path("/run/netns") / namespace).exists() for namespace in manifest.namespaces)
    (emulator,) = [pid for pid in all_pids() if str(manifest.control_path) in command_line_of(pid)]
    take_down(manifest)
    wait_until(lambda: not is_alive(emulator), "the emulator to exit")
    assert not any((Path("/run/netns") / namespace).exists() for namespace in manifest.namespaces)
    assert name not in [manifest.name for manifest in list_labs()]


RANK = """
import os, sys, time
assert os.environ["MASTER_ADDR"] == "10.77.0.1"
print(os.environ["RANK"], os.environ["LOCAL_RANK"], os.environ["WORLD_SIZE"], flush=True)
if os.environ["RANK"] == sys.argv[1]:
    sys.exit(7)
time.sleep(float(sys.argv[2]))
"""


def lab_run(*args: str, timeout: float = 60) -> subprocess.CompletedProcess[str]:
    command = [
        sys.executable,
        "-m",
        "frogzmq",
        "lab",
        "run",
        "seattle-newyork",
        "--name",
        NAME,
        *args,
    ]
    return subprocess.run(command, capture_output=True, text=True, cwd=ROOT, timeout=timeout, check=False)


def test_run_starts_every_rank_and_prefixes_its_output() -> None:
    result = lab_run("--ranks-per-host", "2", "--", sys.executable, "-c", RANK, "-", "0")
    assert result.returncode == 0, result.stderr
    assert sorted(result.stdout.splitlines()) == [
        "newyork.4 | 4 0 6",
        "newyork.5 | 5 1 6",
        "seattle-1.0 | 0 0 6",
        "seattle-1.1 | 1 1 6",
        "seattle-2.2 | 2 0 6",
        "seattle-2.3 | 3 1 6",
    ]


def test_run_terminates_all_ranks_on_failure_or_timeout() -> None:
    result = lab_run("--", sys.executable, "-c", RANK, "1", "300")
    assert result.returncode == 7
    result = lab_run("--timeout", "1", "--", sys.executable, "-c", RANK, "-", "300")
    assert result.returncode == 124
    assert "timed out after 1 s" in result.stderr
    assert NAME not in [manifest.name for manifest in list_labs()]
