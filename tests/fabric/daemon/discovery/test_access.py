"""What a job's partner and another local user can read through a peer. A paired machine is the control."""

from __future__ import annotations

import json
import os
import secrets
import subprocess
import sys
from contextlib import ExitStack, closing

import psutil
import pytest
import zmq
from support.cli.commands import frogzmq
from support.installation.accounts import LOOPBACK
from support.networks.machines import check_all_reduce
from support.peers.processes import NO_ENCRYPTION, ROOT, Fleet
from support.running.ports import free_port
from support.running.waiting import wait_until
from support.team.fake_members import FakeMember

from frogzmq.cli.monitor.feed import read_state_once
from frogzmq.errors import FrogError
from frogzmq.fabric.client.calls import RemoteCalls
from frogzmq.fabric.client.client import Client
from frogzmq.fabric.client.store import StoreClient
from frogzmq.fabric.core.connections.authorization import Authorization, Grantor, Source
from frogzmq.fabric.core.connections.partners import may_send
from frogzmq.fabric.keys.keys import format_key, load_or_create
from frogzmq.fabric.wire import frames
from frogzmq.fabric.wire.content import ChunkRef
from frogzmq.fabric.wire.messages.base import CONTROL, Identity
from frogzmq.fabric.wire.messages.connections import Hello
from frogzmq.fabric.wire.messages.groups import LocalJoined
from frogzmq.fabric.wire.messages.pairing import AdmitMachines
from frogzmq.fleet.remote.launcher.connect import open_cluster
from frogzmq.store import put

STORED = b"the weights of a private checkpoint"
OFFERED = b"the weights of a private team"
# A member of a private team, which has a file in the store, a state in memory, a service and a metric.
PRIVATE_RUN = f"""
import os, pathlib, sys
from support.team.fake_members import FakeMember
from frogzmq.fabric.client.calls import RemoteCalls
from frogzmq.fabric.client.progress import progress
from frogzmq.fabric.client.store import StoreClient
from frogzmq.fabric.wire.content import ChunkRef, build_manifest
from frogzmq.store import put

class Peer:
    runtime_dir = pathlib.Path(os.environ["FROGZMQ_RUNTIME_DIR"])

pathlib.Path("weights").write_bytes({STORED!r})
digest = put("weights")
manifest, _ = build_manifest("state", [], [ChunkRef.of({OFFERED!r})])
offer = StoreClient().offer(manifest, lambda digest: ({OFFERED!r}, ""))
calls = RemoteCalls()
calls.serve("job files", lambda caller, body: b"the job's log")
member = FakeMember(Peer, "team private.py")
progress.record_step(member.client, "team private.py", 1)
progress.record_metrics(1, {{"private loss": 0.5}})
print(digest, flush=True)
sys.stdin.read()
"""
EVERYTHING = {"catalog", "content", "stored chunk", "offered chunk", "service", "job", "metric", "machines"}


class Owner:
    """A machine that is paired with another one, and on which a private run is in progress."""

    def __init__(self, fleet, stack):
        self.peer = fleet.start(name="owner", config=f"pub_port = {free_port()}")
        self.colleague = fleet.start(name="colleague", paired_with=self.peer)
        self.who = Identity.model_validate(self.peer.peek()["me"])
        env = os.environ | {
            "FROGZMQ_RUNTIME_DIR": str(self.peer.runtime_dir),
            "PYTHONPATH": f"{ROOT}:{ROOT}/tests",
        }
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        run = subprocess.Popen([sys.executable, "-c", PRIVATE_RUN], cwd=fleet.directory, env=env, **pipes)
        self.digest = stack.enter_context(run).stdout.readline().decode().strip()

    def readable_by(self, reader):
        """Return what the machine ``reader`` gets, although it knows all names and digests."""
        with StoreClient(reader.runtime_dir) as store, RemoteCalls(reader.runtime_dir) as calls:
            state = read_state_once(reader.runtime_dir)
            reports = repr([machine.report for machine in state._machines.values()])
            snapshot = json.dumps(reader.peek())
            found = {
                "catalog": any(row.peer == self.who.peer for row in store.catalog()),
                "stored chunk": self._has_chunk(store, STORED),
                "offered chunk": self._has_chunk(store, OFFERED),
                "content": succeeds(store.fetch, self.digest, sources=[self.who.peer], stall_timeout_s=1.0),
                "service": succeeds(calls.call, self.who.peer, "job files", b"", 1.0),
                "job": "private.py" in snapshot + reports + repr(state.events),
                "metric": "private loss" in reports,
                "machines": "colleague" in snapshot + reports + repr(state.events),
            }
        return {name for name, is_readable in found.items() if is_readable}

    def _has_chunk(self, store, data):
        chunk, received = ChunkRef.of(data), {}
        holders = {self.who.peer: [chunk.digest]}
        succeeds(store.fetch_chunks, [chunk], holders, received.__setitem__, stall_timeout_s=1.0)
        return received.get(chunk.digest) == data


def succeeds(function, *arguments, **options):
    try:
        function(*arguments, **options)
    except FrogError:
        return False
    return True


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    with Fleet(tmp_path_factory.mktemp("access")) as fleet, ExitStack() as stack:
        yield fleet, Owner(fleet, stack)


def is_connected(one, other):
    peer = other.peek()["me"]["peer"]
    return any(row["peer"] == peer and row["state"] == "up" for row in one.peek()["peers"])


def form_group(stack, *peers):
    ranks = [stack.enter_context(peer.local()) for peer in peers]
    gid = secrets.token_hex(16)
    for number, rank in enumerate(ranks):
        rank.join(number, [each.welcome.who for each in ranks], gid=gid)
    for rank in ranks:
        rank.expect(LocalJoined)


def form_team(stack, *peers):
    """Introduce the machines as a launcher's store does, and wait until each knows the other's member."""
    clients = [stack.enter_context(closing(Client(peer.runtime_dir))) for peer in peers]
    for peer, client in zip(peers, clients, strict=True):
        client.say(AdmitMachines(machines=[each.welcome.who for each in clients]))
        client.peek()
        stack.enter_context(closing(FakeMember(peer, "team common.py")))
    for peer in peers:
        peer.wait_for(lambda snapshot: count_members(snapshot, "team common.py") == 2)


def count_members(snapshot, job):
    parties = [party for row in snapshot["jobs"] if row["job"] == job for party in row["parties"]]
    return sum(party["state"] == "member" for party in parties)


@pytest.mark.integration
def test_a_paired_machine_reads_everything(lab):
    _, owner = lab
    wait_until(lambda: owner.readable_by(owner.colleague) == EVERYTHING)


@pytest.mark.integration
@pytest.mark.parametrize("start_job", [form_group, form_team])
def test_a_partner_reads_only_what_its_job_shares_while_that_runs(lab, start_job, monkeypatch, tmp_path):
    fleet, owner = lab
    partner = fleet.start()
    monkeypatch.setenv("FROGZMQ_RUNTIME_DIR", str(owner.peer.runtime_dir))
    for name in ("first", "second"):
        (tmp_path / name).write_text(f"the {name} file of {start_job.__name__}")
    with StoreClient(partner.runtime_dir) as store:
        with ExitStack() as job:
            start_job(job, owner.peer, partner)
            first, second = put(tmp_path / "first"), put(tmp_path / "second")
            assert store.fetch(first).digest == first
            assert owner.readable_by(partner) == set()
            assert owner.who.peer in read_state_once(partner.runtime_dir)._machines
            with open_cluster(owner.peer.runtime_dir) as cluster:  # what `--on all` addresses
                assert {machine.name for machine in cluster.machines} == {"owner", "colleague"}
        wait_until(lambda: owner.peer.peek()["fabric"]["allowed_keys"] == 1)
        assert not is_connected(owner.peer, partner)
        assert owner.readable_by(partner) == set()
        with ExitStack() as job:
            start_job(job, owner.peer, partner)
            with pytest.raises(FrogError, match=r"owner \(is not paired"):
                store.fetch(second, stall_timeout_s=1.0)
    partner.stop()


@pytest.mark.integration
def test_a_partner_sees_only_the_neighbors_that_are_in_its_job(lab):
    fleet, owner = lab
    partner = fleet.start()
    partner_id, colleague_id = (peer.peek()["me"]["peer"] for peer in (partner, owner.colleague))

    def neighbors_seen_by(reader):
        machine = read_state_once(reader.runtime_dir)._machines.get(owner.who.peer)
        return set(machine.report.neighbors or ()) if machine else set()

    with ExitStack() as job:
        form_group(job, owner.peer, partner)
        wait_until(lambda: neighbors_seen_by(owner.colleague) == {partner_id, colleague_id})
        assert neighbors_seen_by(partner) == {partner_id}
    partner.stop()


@pytest.mark.integration
def test_a_partner_cannot_join_another_team_by_its_name(lab):
    fleet, owner = lab
    partner = fleet.start(name="intruder")
    with ExitStack() as job:
        form_team(job, owner.peer, partner)
        job.enter_context(closing(FakeMember(partner, "team private.py")))
        job.enter_context(closing(FakeMember(partner, "team common.py")))  # its record follows the other
        snapshot = owner.peer.wait_for(lambda snapshot: count_members(snapshot, "team common.py") == 3)
        assert count_members(snapshot, "team private.py") == 1
        assert [row["job"] for row in snapshot["teams"]].count("team private.py") == 1
    partner.stop()


@pytest.mark.integration
def test_a_partner_that_is_paired_during_its_job_becomes_trusted(lab):
    fleet, owner = lab
    partner = fleet.start(name="friend")
    with ExitStack() as job:
        form_group(job, owner.peer, partner)
        for one, other in ((owner.peer, partner), (partner, owner.peer)):
            frogzmq(one.runtime_dir, "allow", format_key(load_or_create(other.runtime_dir).public))
        wait_until(lambda: owner.readable_by(partner) == EVERYTHING)
    partner.stop()


@pytest.mark.integration
def test_another_local_user_reads_nothing_through_any_port(lab):
    """The portable tier runs this too, where the local socket and the event stream are also TCP ports."""
    fleet, owner = lab
    sockets = psutil.Process(owner.peer.pid).net_connections("tcp")
    endpoints = [f"tcp://127.0.0.1:{each.laddr.port}" for each in sockets if each.status == "LISTEN"]
    assert owner.who.local_endpoint in endpoints
    with_key = [f"{endpoint}/{format_key(owner.who.key)}" for endpoint in endpoints]
    for config in (f"{NO_ENCRYPTION}peers = {endpoints}", f"peers = {with_key}"):
        stranger = fleet.start(config=config)
        stranger.wait_for(lambda snapshot: "authentication failed" in json.dumps(snapshot["peers"]))
        assert owner.readable_by(stranger) == set()
        assert not is_connected(owner.peer, stranger)
        stranger.stop()

    posing = owner.colleague.peek()["me"]
    with zmq.Context() as context, ExitStack() as stack:
        poller = zmq.Poller()
        for endpoint in endpoints:
            dealer, subscriber = (stack.enter_context(context.socket(kind)) for kind in (zmq.DEALER, zmq.SUB))
            dealer.identity = f"{posing['peer']}:{posing['instance']}:c".encode()
            subscriber.subscribe(b"")
            for socket in (dealer, subscriber):
                socket.linger = 0
                socket.connect(endpoint)
                poller.register(socket, zmq.POLLIN)
            if dealer.poll(0, zmq.POLLOUT):  # not if the handshake has failed already
                dealer.send(frames.encode(Hello(who=Identity.model_validate(posing))))
        assert poller.poll(1000) == []


@pytest.mark.integration
def test_two_users_of_a_machine_without_a_network_pair_and_run_a_job(fleet):
    one, two = (fleet.start(config=LOOPBACK) for _ in range(2))
    assert "Connected to" in frogzmq(two.runtime_dir, "join", frogzmq(one.runtime_dir, "invite").strip())
    check_all_reduce([one, two], 300_000)


def test_a_partner_may_send_only_the_messages_of_links_groups_and_checked_requests():
    authorization = Authorization()
    authorization.replace(Grantor(Source.PROCESS_GROUP, pid=7), {"partner": "key"})
    authorization.replace(Grantor(Source.KNOWN_HOST), {"paired": "key"})
    who = Identity.model_construct(peer="partner")
    messages = [kind.model_construct(job="private", who=who) for kind in CONTROL]
    assert all(may_send(authorization, "paired", message) for message in messages)
    refused = {type(message) for message in messages if not may_send(authorization, "partner", message)}
    modules = ("membership", "pairing", "jobs", "key_value", "heartbeats")
    expected = {kind for kind in CONTROL if kind.__module__.endswith(modules)}
    assert {kind.__name__ for kind in refused - expected} == {"HoldingsRecord"}
    assert expected <= refused
