"""The advice of ``frogzmq doctor`` on other systems, which fake files and programs imitate."""

from __future__ import annotations

import platform
import sys
from pathlib import Path

import pytest
from support.cli.commands import frogzmq
from support.peers.processes import Fleet

from frogzmq.base.compat import tomllib
from frogzmq.base.platform import NAME, wsl
from frogzmq.cli.doctor import system_checks
from frogzmq.fabric.config import PeerConfig

WSL2_KERNEL = "5.15.167.4-microsoft-standard-WSL2"


class FakeWsl:
    def __init__(self, root: Path) -> None:
        self.root = root
        (root / "run/WSL").mkdir(parents=True)
        self.write("proc/sys/kernel/osrelease", WSL2_KERNEL)

    def write(self, name: str, text: str) -> Path:
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"{text}\n")
        return path

    def install(self, program: str, script: str) -> None:
        self.write(f"bin/{program}", f"#!/bin/sh\n{script}").chmod(0o755)


@pytest.fixture
def fake(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeWsl:
    if sys.platform == "win32":
        pytest.skip("the fake programs are shell scripts")
    monkeypatch.setattr(wsl, "ROOT", tmp_path / "root")
    monkeypatch.setenv("PATH", str(wsl.ROOT / "bin"))
    monkeypatch.delenv("WSL_DISTRO_NAME", raising=False)
    monkeypatch.setattr(system_checks, "candidate_addresses", lambda: ["fd00::2", "172.20.0.2"])
    return FakeWsl(wsl.ROOT)


@pytest.mark.integration  # under WSL, the command starts `wslinfo`
def test_doctor_names_the_system_and_the_implementation(tmp_path: Path) -> None:
    assert f"on {platform.machine()}, with the {NAME} implementation." in frogzmq(tmp_path / "peer", "doctor")


@pytest.mark.end_to_end
def test_nat_mode_prints_commands_with_the_running_peers_ports(fake: FakeWsl, tmp_path: Path) -> None:
    fake.install("wslinfo", '[ "$1" = --networking-mode ] && echo nat')
    fake.install("powershell.exe", r"printf '192.168.1.20\r\n'")
    with Fleet(tmp_path) as fleet:
        peer = fleet.start(config="port = 0\nbulk_port = 0")
        fabric = peer.peek()["fabric"]
        lines = [line.strip() for line in frogzmq(peer.runtime_dir, "doctor").splitlines()]
    settings = [line for line in lines if line.startswith(("port =", "bulk_port =", "advertise ="))]
    config = PeerConfig(**tomllib.loads("\n".join(settings)))
    assert (config.port, config.bulk_port) == (fabric["port"], fabric["bulk_port"])
    assert config.advertise == PeerConfig(advertise=["192.168.1.20"]).advertise
    ports = f"{config.port},{config.bulk_port}"
    for expected in (
        "networkingMode=mirrored",
        "New-NetFirewallHyperVRule -Name frogzmq -DisplayName frogzmq -Direction Inbound -VMCreatorId "
        f"'{{40E0AC32-46A5-438A-A0B2-2B479E8F2E90}}' -Protocol TCP -LocalPorts {ports}",
        f"netsh interface portproxy add v4tov4 listenport={config.port} listenaddress=0.0.0.0 "
        f"connectport={config.port} connectaddress=172.20.0.2",
        f"New-NetFirewallRule -DisplayName frogzmq -Direction Inbound -Protocol TCP -LocalPort {ports} "
        "-Action Allow",
    ):
        assert expected in lines


@pytest.mark.integration
def test_without_a_peer_the_ports_come_from_the_settings(fake: FakeWsl, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("FROGZMQ_CONFIG", str(fake.write("peer.toml", "port = 7000")))
    output = frogzmq(tmp_path / "peer", "doctor")
    assert "-LocalPorts 7000,29649" in output
    assert "Replace WINDOWS_ADDRESS with" in output  # powershell.exe is missing


@pytest.mark.integration
def test_mirrored_mode_needs_only_the_firewall_rule(fake: FakeWsl) -> None:
    fake.install("wslinfo", "echo mirrored")
    (finding,) = system_checks.check_inbound_connections([7000])
    assert finding.fix.endswith("-LocalPorts 7000")
    assert "netsh" not in finding.fix


@pytest.mark.integration
@pytest.mark.parametrize("script", [None, "echo unknown option; exit 1", "exec /bin/sleep 60"])
def test_mode_is_inferred_if_wslinfo_does_not_work(fake: FakeWsl, monkeypatch, script: str | None) -> None:
    monkeypatch.setattr(wsl, "PROGRAM_TIMEOUT_S", 0.1)
    if script:
        fake.install("wslinfo", script)
    assert wsl.networking_mode() == "nat"
    fake.write("sys/class/net/loopback0/mtu", "1500")
    assert wsl.networking_mode() == "mirrored"


def test_wsl_1_and_docker_desktop_are_not_wsl_2(fake: FakeWsl) -> None:
    fake.write("proc/sys/kernel/osrelease", "4.4.0-19041-Microsoft")
    assert wsl.networking_mode() is None
    fake.write("proc/sys/kernel/osrelease", WSL2_KERNEL)
    (fake.root / "run/WSL").rmdir()
    assert wsl.networking_mode() is None


@pytest.mark.parametrize(
    ("name", "expected"), [("Windows", "-LocalPort 7000,7001 "), ("Darwin", "--unblockapp"), ("Linux", None)]
)
def test_firewall_advice_fits_the_system(monkeypatch, name: str, expected: str | None) -> None:
    monkeypatch.setattr(wsl, "networking_mode", lambda: None)
    monkeypatch.setattr(platform, "system", lambda: name)
    findings = list(system_checks.check_inbound_connections([7000, 7001]))
    assert [expected in finding.fix for finding in findings] == ([True] if expected else [])
