"""Machines that accept only SSH, added by a laptop behind NAT."""

import re
import subprocess

import pytest
from support.installation.upgrades import find_process, frogzmq, state_of
from support.running.waiting import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.netns, pytest.mark.timeout(900)]

PYTHON = ("--python", "env/bin/python")
RUN = ("run", "--on", "ws1", "plain.py", "quick", "out")


@pytest.fixture
def lab(lab, wheel):
    for name in lab.names:
        lab[name].make_environment("env", wheel)
        lab[name].accept_only("tcp dport 22")
    lab.laptop.accept_only()
    return lab


def tunnel_of(laptop):
    return find_process(laptop, "^ssh -fN")


def peer_log(laptop):
    return laptop.run("sh", "-c", "cat $XDG_RUNTIME_DIR/frogzmq/peer.log")


def reboot(machine):
    machine.power_off()
    machine.power_on()


def test_a_tunnel_through_a_jump_host_lasts_until_the_machine_is_forgotten(lab):
    laptop, ws1, jump = lab.laptop, lab["ws1"], lab["ws2"]
    ws1.configure_sshd("Port 2222")
    ws1.accept_only(f"ip saddr {jump.address} tcp dport 2222")
    laptop.run("mv", ".ssh/id_ed25519", "my key")
    settings = "LocalForward 8888 localhost:22\nRemoteForward 9999 localhost:22\nForwardAgent yes\n"
    laptop.write(".ssh/config", f'{settings}Host ws2\nIdentityFile "~/my key"\n')

    output = frogzmq(laptop, "add", "-p", "2222", "-i", "../my key", "-J", "me@ws2", "me@ws1", *PYTHON)

    assert "keeps an SSH tunnel" in output
    assert "The test job passed" in output
    (address,) = re.findall(r'(\S+:\d+) .*"ssh"', laptop.run("ss", "-ltnp"))
    assert address.startswith("127.0.0.1:")
    assert ":9999" not in ws1.run("ss", "-ltn")
    report = frogzmq(laptop, "doctor")
    assert f"{address} (through a tunnel)" in report
    assert "127.0.0.1:29649" not in report  # that is the laptop's own port for tensors
    for machine in (laptop, ws1):
        assert "127.0.0.1" not in (state_of(machine) / "keys/known.json").read_text()

    jump.cut_connections()
    wait_until(lambda: peer_log(laptop).count("is up at tcp://127.0.0.1") > 1, "the peer to reconnect")
    reboot(laptop)
    frogzmq(laptop, *RUN)

    assert "Cannot connect to tcp://ws9:1" in frogzmq(laptop, "add", "me@ws1", "--address", "ws9:1", code=1)
    assert "needs a host" in frogzmq(laptop, "add", "me@ws1", "--address", "41000", code=2)
    assert tunnel_of(laptop)
    frogzmq(laptop, "forget", "ws1")
    wait_until(lambda: not find_process(laptop, "^ssh"), "the tunnel to end")
    frogzmq(laptop, "jobs")
    assert not tunnel_of(laptop)


@pytest.mark.table("ssh")
@pytest.mark.parametrize("proxy", ["ProxyJump ws2", "ProxyCommand ssh -W %h:%p ws2"])
def test_only_commands_ask_for_a_second_factor(lab, proxy):
    laptop, jump = lab.laptop, lab["ws2"]
    jump.configure_sshd(password="123456")
    laptop.write(".ssh/config", f"Host ws1\n{proxy}\n")
    # The first answer takes longer than a connection may.
    user = "#!/bin/sh\ntest -e ~/prompts || sleep 25\necho >> ~/prompts\necho 123456\n"
    env = {"SSH_ASKPASS": str(laptop.write("user", user, mode=0o755)), "SSH_ASKPASS_REQUIRE": "force"}
    frogzmq(laptop, "add", "ws1", *PYTHON, env=env)
    refusals = peer_log(laptop).count("The next command")

    jump.cut_connections()

    wait_until(lambda: peer_log(laptop).count("The next command") > refusals, "the peer to give up")
    assert "run frogzmq in a terminal" in frogzmq(laptop, "jobs")
    assert "The SSH tunnel to ws1 is closed" in frogzmq(laptop, "doctor", code=1)
    assert "Logging in to ws1" in frogzmq(laptop, *RUN, env=env)
    frogzmq(laptop, *RUN, env=env)
    assert (laptop.home / "prompts").read_text() == "\n" * 3
    assert peer_log(laptop).count("The next command") == refusals + 1
    assert "Failed" not in jump.sshd_log.read_text()
    frogzmq(laptop, "peer", "--stop")
    wait_until(lambda: not find_process(laptop, "^ssh"), "the tunnel to end")


@pytest.mark.table("ssh")
def test_the_laptop_may_go_offline_only_once_the_workers_reach_each_other(lab):
    laptop = lab.laptop
    launch = ("run", "--on", "all", "--detach")
    assert "29650 on ws1" in frogzmq(laptop, "add", "ws1", "ws2", *PYTHON)
    for options in ([], ["--queue"]):
        output = frogzmq(laptop, *launch, *options, "plain.py", "wait", "out")
        assert "29650 on ws1" in output
        assert "can go offline" not in output

    for name in ("ws1", "ws2"):
        lab[name].write("go", "")
        lab[name].accept_only("tcp dport 22", f"ip saddr != {laptop.address}")

    wait_until(lambda: "relay" not in frogzmq(laptop, "add", "ws1"), "a direct link", 300)
    assert "can go offline" in frogzmq(laptop, *launch, "--queue", "plain.py", "quick", "out")
    frogzmq(laptop, "forget", "ws1")
    wait_until(lambda: "ws1" not in frogzmq(lab["ws2"], "peers"), "ws2 to forget it too")
    frogzmq(laptop, "add", "ws1")
    frogzmq(laptop, *RUN)


@pytest.mark.table("ssh")
def test_a_mapped_port_replaces_a_forbidden_tunnel(lab):
    laptop, ws1 = lab.laptop, lab["ws1"]
    ws1.configure_sshd("AllowTcpForwarding no")
    assert "AllowTcpForwarding" in frogzmq(laptop, "add", "ws1", *PYTHON, code=1)
    ws1.accept_only("tcp dport 22", "ct status dnat")
    chain = "type nat hook prerouting priority 0; tcp dport 41000 redirect to 29650;"
    subprocess.run(lab.lan.command(1, ["nft", f"table ip n {{ chain c {{ {chain} }}; }}"]), check=True)

    output = frogzmq(laptop, "add", "ws1", "--address", f"{ws1.address}:41000")

    assert "tunnel" not in output
    reboot(laptop)
    frogzmq(laptop, *RUN)
    assert not tunnel_of(laptop)
