"""Commands name a machine that has another protocol version, and say which side to upgrade."""

from __future__ import annotations

import json
from contextlib import closing
from random import Random

import pytest
from support.cli.peek_samples import parsed_snapshot
from support.running.waiting import wait_until
from support.simulation.invariants import check_table
from support.simulation.peernet import identity
from support.workers.launches import A, B, status
from support.workers.real_workers import Cluster

from frogzmq.cli import pairing
from frogzmq.cli.doctor import checks
from frogzmq.errors import ConfigError, from_code
from frogzmq.fabric.client.machines import NamedMachine
from frogzmq.fabric.core.calls import CallRouter
from frogzmq.fabric.core.connections.contact import other_protocol_text
from frogzmq.fabric.core.connections.table import MISMATCH_RETENTION_S, PeerTable
from frogzmq.fabric.core.effects import SendToProcess
from frogzmq.fabric.core.events import LinkReceived, LinkUp, Received, Tick
from frogzmq.fabric.core.jobs.participants import _describe_disconnected
from frogzmq.fabric.core.settings import CoreSettings
from frogzmq.fabric.keys.keys import load_or_create
from frogzmq.fabric.keys.known_hosts import KnownHostsData
from frogzmq.fabric.wire.launch import JobState, WorkerStatus
from frogzmq.fabric.wire.messages import PROTOCOL
from frogzmq.fabric.wire.messages.calls import StartCall
from frogzmq.fabric.wire.messages.connections import Hello, Welcome
from frogzmq.fleet.remote.launcher.history import History
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.listing import explain_missing
from frogzmq.fleet.remote.launcher.machines import Absence, Cause
from frogzmq.fleet.remote.launcher.placement import Demand, place
from frogzmq.fleet.remote.launcher.stopping import may_run_offline

OLDER, NEWER = PROTOCOL - 1, PROTOCOL + 1
ALICE, BOB = identity(1, "alice"), identity(2, "bob")
ENDPOINT = BOB.endpoints[0]
IDLE_WORKER = WorkerStatus(name="a", jobs=[])


class Peer(PeerTable):
    """Alice's table, which is dialing the known host Bob, and the router of her calls."""

    def __init__(self):
        super().__init__(ALICE, CoreSettings(), Random(1))
        self.router = CallRouter(ALICE.peer, ALICE.instance, self)
        self.add_known_host(BOB, [ENDPOINT], 0.0)

    def name_of(self, peer):
        return self.identity_of(peer).name

    def run_until(self, end):
        while self.deadline <= end:
            self.handle(Tick(), self.deadline)
            check_table(self)

    def call_bob(self, out):
        self.router.start(1, StartCall(req=1, peer=BOB.peer, service="s", body=b"", timeout_s=60), 0, out)


def start_peer(cluster, machine, protocol):
    machine.peer = cluster.fleet.start(
        name=machine.name,
        config=f'bind = "127.0.0.1"\nport = {machine.port}',
        runtime_dir=machine.runtime_dir,
        ready=False,
        before=f"import frogzmq.fabric.wire.messages as m; m.PROTOCOL = {protocol}",
    )


def absence_in(effects):
    (result,) = (effect.message for effect in effects if isinstance(effect, SendToProcess))
    return Absence.of(from_code(result.code, result.text))


def test_the_text_says_which_side_to_upgrade():
    assert other_protocol_text(OLDER, "bob") == (
        f"bob runs an older frogzmq (protocol {OLDER}; this machine has protocol {PROTOCOL}). "
        "Run `frogzmq upgrade --on all` on this machine."
    )
    assert other_protocol_text(NEWER) == (
        f"It runs a newer frogzmq (protocol {NEWER}; this machine has protocol {PROTOCOL}). "
        "Install it on this machine and run `frogzmq upgrade`."
    )


@pytest.mark.parametrize("protocol", [OLDER, NEWER])
@pytest.mark.parametrize("source", [ENDPOINT, BOB.peer], ids=["outbound", "inbound"])
def test_doctor_peers_and_a_waiting_job_name_the_machine(tmp_path, source, protocol):
    alice = Peer()
    alice.on_version_mismatch(source, protocol, 0.0)
    snapshot = parsed_snapshot(peers=alice.snapshot(0.0))
    (finding,) = checks._check_link(snapshot, *snapshot.links)
    assert (finding.state, finding.message) == ("bad", other_protocol_text(protocol, "bob"))
    assert _describe_disconnected(alice, []) == [other_protocol_text(protocol, "bob")]
    host = KnownHostsData().entry(load_or_create(tmp_path).public, "by hand")
    row = pairing._listing(NamedMachine(BOB.peer, "bob", host=host, status=snapshot.links[0]))
    assert (row["state"], row["other_protocol"]) == ("down", protocol)
    assert row["reason"] == other_protocol_text(protocol)


def test_doctor_names_a_configured_address():
    alice = PeerTable(ALICE, CoreSettings(), Random(1))
    alice.add_seed(ENDPOINT, 0.0)
    alice.on_version_mismatch(ENDPOINT, OLDER, 0.0)
    snapshot = parsed_snapshot(peers=alice.snapshot(0.0))
    (finding,) = checks._check_link(snapshot, *snapshot.links)
    assert finding.message == other_protocol_text(OLDER, ENDPOINT)


@pytest.mark.parametrize("direction", ["outbound", "inbound"])
def test_a_handshake_after_the_upgrade_ends_the_mismatch(direction):
    alice = Peer()
    alice.on_version_mismatch(ENDPOINT, OLDER, 0.0)
    now = alice.deadline
    upgraded = identity(2, "bob", instance="2")
    alice.run_until(now)
    assert alice.other_protocol(BOB.peer) == OLDER
    if direction == "outbound":
        alice.handle(LinkUp(ENDPOINT), now)
        alice.handle(LinkReceived(ENDPOINT, Welcome(who=upgraded)), now)
    else:
        alice.handle(Received(BOB.peer, upgraded.instance, b"route", Hello(who=upgraded)), now)
    assert alice.other_protocol(BOB.peer) is None


def test_a_machine_that_has_gone_silent_counts_as_offline_again():
    alice = Peer()
    alice.on_version_mismatch(BOB.peer, OLDER, 0.0)
    alice.run_until(MISMATCH_RETENTION_S)
    assert alice.other_protocol(BOB.peer) == OLDER
    alice.run_until(3 * MISMATCH_RETENTION_S)
    assert alice.other_protocol(BOB.peer) is None


@pytest.mark.parametrize("noticed", ["before the call", "while dialing", "by a lost link"])
def test_a_call_fails_with_the_mismatch(noticed):
    alice, out = Peer(), []
    if noticed != "before the call":
        alice.call_bob(out)
    alice.on_version_mismatch(ENDPOINT, OLDER, 0.0)
    if noticed == "before the call":
        alice.call_bob(out)
    elif noticed == "while dialing":
        alice.router.tick(alice.router.deadline, out)
    else:
        alice.router.on_peer_down(BOB.peer, "any reason", out)
    assert absence_in(out) == Absence(Cause.OTHER_PROTOCOL, other_protocol_text(OLDER))


def test_a_launch_treats_the_machine_like_an_offline_one_but_says_why():
    answers = {A: IDLE_WORKER, B: Absence(Cause.OTHER_PROTOCOL, "Upgrade it.")}
    with pytest.raises(ConfigError, match="not started.\n  b: Upgrade it."):
        place(answers, Demand(is_elastic=False, is_named=True), "a")
    fixed = place(answers, Demand(is_elastic=False, is_named=False), "a")
    assert fixed.notes == ["b does not take part: Upgrade it."]
    elastic = place(answers, Demand(is_elastic=True, is_named=True), "a")
    assert elastic.notes == ["b can join later: Upgrade it."]
    assert explain_missing("train", answers).endswith("\n  b: Upgrade it.")
    assert may_run_offline(Job({A: status(JobState.STOPPED)}, absent={B: answers[B]}))


@pytest.mark.integration
def test_commands_name_real_peers_with_an_older_and_a_newer_protocol(tmp_path, monkeypatch):
    cluster = Cluster(tmp_path, "laptop", "old", "new")
    laptop, *others = cluster.machines
    protocols = {"old": OLDER, "new": NEWER}
    (tmp_path / "project").mkdir()
    (tmp_path / "project" / "train.py").touch()
    monkeypatch.chdir(tmp_path / "project")

    def listed():
        rows = json.loads(laptop.frogzmq("peers", "--json"))["machines"]
        return {row["name"]: row["other_protocol"] for row in rows}

    with closing(cluster.fleet):
        for machine in others:
            start_peer(cluster, machine, protocols[machine.name])
        laptop.start_peer()
        laptop.peer.wait_ready()
        wait_until(lambda: listed() == protocols, cluster.fleet.logs)
        report, _ = json.JSONDecoder().raw_decode(laptop.frogzmq("jobs", "--json", code=2))
        workers = {row["name"]: row for row in report["workers"]}
        for name, protocol in protocols.items():
            line = f"{name}: {other_protocol_text(protocol)}"
            assert (workers[name]["state"], workers[name]["detail"]) == (
                "other protocol",
                other_protocol_text(protocol),
            )
            assert line in laptop.frogzmq("run", "--on", name, "train.py", code=2)
            assert other_protocol_text(protocol, name) in laptop.frogzmq("doctor", name, code=1)
            assert other_protocol_text(protocol, name) in laptop.frogzmq("doctor", code=1)


SCRIPT = """
import pathlib, sys, time
pathlib.Path("out").mkdir(exist_ok=True)
pathlib.Path("out/result").touch()
time.sleep(int(sys.argv[-1]))
"""
# The machine "old" has the jobs "done", "running" and "waiting", and keeps the sweep "lines.txt".
FAILING = (
    "jobs",
    "jobs --json",
    "jobs lines.txt",
    "jobs lines.txt --csv -",
    "logs done --output fetched",
    "logs done -f",
    "logs running",
    "logs running -f",
    "logs waiting",
    "logs waiting -f",
    "logs lines.txt",
    "logs lines.txt --output fetched",
    "logs lines.txt -f",
    "logs unheard-of",
    "stop running",
    "stop waiting",
    "stop lines.txt",
    "stop lines.txt:1 --force",
    "stop a-plain-team",
    "run --on old train.py 0",
    "run --on old --queue train.py 0",
    "run --on all --sweep lines.txt --rerun queued train.py",
    "run --on all --sweep lines.txt --rerun failed train.py",
    "run --on all --sweep lines.txt --rerun 2 train.py",
    "events --all",
    "events --machine old",
    "store list --all",
    "store get abcdef fetched --timeout 1",
    f"store get {'a' * 64} fetched --timeout 1",
    "checkpoint list",
    "checkpoint export train.py weights.safetensors",
    "plan 1M",
)
SUCCEEDING = (
    "logs done",
    "run --on all --job elastic --nnodes 1:2 --detach train.py 3600",
    "logs elastic",
    "stop elastic --force",
    "run --on all --job queued --queue train.py 0",
    "logs queued -f",
    "jobs queued",
    "stop queued",
    "events --machine current",
)


@pytest.mark.integration
def test_a_command_fails_only_if_it_needs_the_machine(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    (tmp_path / "project" / "train.py").write_text(SCRIPT)
    (tmp_path / "project" / "lines.txt").write_text("--wait 0\n--wait 1\n")
    monkeypatch.chdir(tmp_path / "project")
    with Cluster(tmp_path, "laptop", "old", "current") as cluster:
        laptop, old, current = cluster.machines

        def run(command, code=0):
            return laptop.frogzmq(*command.split(), code=code)

        def require_failure(command):
            output = run(command, code=2)
            assert other_protocol_text(OLDER, "") in output, command
            assert not any(word in output for word in ("offline", "forget", "--rerun queued")), output

        old.start_worker("--allow", "laptop")
        run("run --on old --detach --job done --queue --output out train.py 0")
        wait_until(lambda: "finished" in run("jobs done"), old.worker_text)
        run("run --on old --detach --job running --nnodes 1:1 train.py 3600")
        run("run --on old --detach --job waiting --queue train.py 0")
        run("run --on old --detach --sweep lines.txt train.py")
        old.stop_worker()
        old.frogzmq("peer", "--stop")
        start_peer(cluster, old, OLDER)
        laptop.peer.wait_for(lambda snapshot: any(row["other_protocol"] for row in snapshot["peers"]))
        current.start_worker("--allow", "laptop")
        for command in SUCCEEDING:
            run(command)
        for command in FAILING:
            require_failure(command)
        current.stop_worker()
        run("peer --stop")
        laptop.start_peer()
        laptop.peer.wait_ready()
        require_failure("logs lines.txt --output fetched")  # with no usable worker, and a new peer
        launches = History(laptop.runtime_dir).launches()
        assert not any(job.is_withdrawn for launch in launches for job in launch.runs.values())
