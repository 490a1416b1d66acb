"""Through pairing, forgetting, denying, outages and restarts, a peer connects only to authorized keys.

The peers run the production core and ``KnownHostsSync`` on real files. The oracle is each machine's file, and
the process groups that its own ranks have formed.
"""

from __future__ import annotations

from collections import Counter
from itertools import combinations, permutations
from types import SimpleNamespace

import pytest
from blake3 import blake3
from support.simulation.cluster import Cluster, SimPeer
from zmq.utils import z85

from frogzmq.base.types import ConnId
from frogzmq.fabric.core import effects, events
from frogzmq.fabric.core.connections.contact import RELAY_SCHEME
from frogzmq.fabric.core.connections.partners import CHECK_INTERVAL_S, GRACE_S
from frogzmq.fabric.core.settings import CoreSettings
from frogzmq.fabric.daemon.discovery.known_hosts import KnownHostsSync
from frogzmq.fabric.keys.keys import peer_id_of
from frogzmq.fabric.keys.known_hosts import KnownHosts
from frogzmq.fabric.wire.messages.groups import GroupOptions, JoinGroup, Member
from frogzmq.fabric.wire.messages.jobs import JobJoin


class KeyedPeer(SimPeer):
    """A peer with a key and known hosts. Like the real listener, it asks its core about every client."""

    def __init__(self, cluster, name, directory):
        self.key = z85.encode(blake3(name.encode()).digest()).decode()
        self.file = KnownHosts(directory / name)
        super().__init__(cluster, name, peer_id_of(self.key), CoreSettings())

    def start(self, endpoints=None):
        super().start(endpoints)
        self.named_by_ranks = set()
        self.was_forgotten = set()
        allow_list = SimpleNamespace(log_rejections=lambda: None)
        transport = SimpleNamespace(allow_list=allow_list)
        self.hosts = KnownHostsSync(self.file, transport, self.driver)
        self.driver.effects |= self.hosts.effects
        self.driver.message_handlers |= self.hosts.message_handlers
        self.reload()
        # The same job runs everywhere, so that its records name machines that are not authorized.
        sizes = {"num_ranks": 1, "node_rank": -1, "min_size": 1, "max_size": 1}
        join = JobJoin(job="team", **sizes, last_call_s=0.0, timeout_s=0.0, member=True)
        self.event(events.JobRequestReceived(ConnId(1), 1, join))

    def reload(self):
        self.hosts._file_version = object()  # two edits may be too close for the file's timestamp
        self.run_action(lambda: self.hosts.run(self.now))

    def accepts(self, client):
        return self.core.authorization.allows_key(client.id, client.key)

    def try_connect(self, endpoint):
        other = self.cluster.peer_at(endpoint)
        is_reached = (
            other is not None and other.alive and not self.network.is_partitioned(self.name, other.name)
        )
        if is_reached and not other.accepts(self):
            rejection = events.LinkDown(endpoint, "authentication failed", events.LinkFault.NOT_ALLOWED)
            self.schedule(0.002, lambda: self.event(rejection))
            self.schedule(1.0, lambda: endpoint in self.dialed and self.try_connect(endpoint))
        else:
            super().try_connect(endpoint)

    def post(self, endpoint, message, *, reply_link=""):
        other = self.cluster.peer_at(endpoint)
        if other is not None and (reply_link or other.accepts(self)):
            super().post(endpoint, message, reply_link=reply_link)

    def event(self, event):
        """Check the sender again, because it may have lost its authorization while its message traveled."""
        if isinstance(event, events.Received):
            sender = next(peer for peer in self.cluster.peers.values() if peer.id == event.peer)
            if not self.accepts(sender):
                return
        super().event(event)

    def may_be_connected(self):
        """Return the oracle's answer."""
        hosts = self.file.read().machines
        forgotten = {host.peer for host in hosts if host.forgotten}
        self.named_by_ranks -= forgotten - self.was_forgotten
        self.was_forgotten = forgotten
        trusted = {host.peer for host in hosts if host.trusted}
        return (trusted | self.named_by_ranks) - {host.peer for host in hosts if host.blocked}


class Lab:
    def __init__(self, directory, seed, names="ABCDE"):
        self.cluster = cluster = Cluster([], seed=str(seed))
        cluster.checks = False
        self.world = cluster.world
        self.rng = self.world.rng("actions")
        self.peers = cluster.peers
        for name in names:
            self.peers[name] = KeyedPeer(cluster, name, directory)
        self.counts = Counter()

    def advance(self, seconds):
        for _ in range(int(seconds)):
            self.world.advance(1.0)
            for peer in self.peers.values():
                if peer.alive:
                    allowed = peer.may_be_connected()
                    assert set(peer.core.peers.contacts) <= allowed, f"{peer.name} at {self.world.now}"
                    accepted = {other.id for other in self.peers.values() if peer.accepts(other)}
                    assert accepted == allowed, f"{peer.name} at {self.world.now}"

    def connected_to(self, name):
        peers = self.peers[name].core.peers
        return "".join(other.name for other in self.peers.values() if peers.is_up(other.id))

    def edit(self, peer, change):
        with peer.file.edit() as contents:
            change(contents)
        peer.reload()
        peer.may_be_connected()

    def pair(self, one, other):
        for peer, new in ((one, other), (other, one)):
            self.edit(peer, lambda contents, new=new: contents.allow(new.key, new.name, [new.endpoint]))

    def forget(self, one, other):
        self.power_off(other, one)
        self.advance(20)
        self.edit(one, lambda contents: contents.entry(other.key).set_forgotten(True))

    def deny(self, one, other):
        self.edit(one, lambda contents: setattr(contents.entry(other.key), "allowed", False))

    def revoke(self, one, other):
        self.edit(one, lambda contents: contents.entry(other.key).set_revoked(True))

    def power_off(self, one, _):
        one.alive = False

    def boot(self, one, _):
        one.start()
        for other in self.peers.values():
            other.close_connections(one.endpoint, "connection reset")

    def partition(self, one, other):
        self.cluster.network.partition(one.name, other.name)

    def heal(self, *_):
        for one, other in combinations(self.peers, 2):
            self.cluster.network.heal(one, other)

    def form_group(self, one, other):
        if not (one.alive and other.alive):
            return
        members = [
            Member(rank=rank, pid=1, host=each.name, who=each.me) for rank, each in enumerate((one, other))
        ]
        common = {"gid": self.rng.randbytes(16).hex(), "job": "ddp", "name": "default", "size": 2}
        for rank, (peer, named) in enumerate(((one, other), (other, one))):
            join = JoinGroup(**common, rank=rank, timeout_s=30.0, options=GroupOptions(), members=members)
            peer.named_by_ranks.add(named.id)
            peer.event(events.RankJoined(ConnId(2), join))

    def act(self):
        weights = {"pair": 5, "forget": 2, "deny": 1, "revoke": 0.3, "form_group": 1}
        weights |= {"power_off": 1, "boot": 5, "partition": 1, "heal": 1}
        (action,) = self.rng.choices(list(weights), list(weights.values()))
        getattr(self, action)(*self.rng.sample(list(self.peers.values()), 2))
        self.counts[action] += 1
        self.advance(self.rng.choice([1, 2, 5, 20]))


def test_a_forgotten_machine_stays_out_when_it_is_switched_on_again(tmp_path):
    lab = Lab(tmp_path, 0, "ABC")
    a, b, c = lab.peers.values()
    lab.pair(a, b)
    lab.pair(a, c)
    lab.advance(10)
    assert lab.connected_to("B") == "AC"
    lab.forget(a, c)
    lab.advance(60)  # the others now probe the failed member from time to time
    lab.boot(c, None)
    lab.advance(120)
    assert [lab.connected_to(name) for name in "ABC"] == ["B", "A", ""]
    lab.pair(b, c)
    lab.advance(60)
    assert [lab.connected_to(name) for name in "ABC"] == ["BC", "AC", "AB"]


def test_a_process_group_introduces_its_machines_only_to_each_other(tmp_path):
    lab = Lab(tmp_path, 0, "ABC")
    a, b, c = lab.peers.values()
    lab.pair(a, b)
    lab.form_group(b, c)
    lab.advance(60)
    assert [lab.connected_to(name) for name in "ABC"] == ["B", "AC", "B"]


class TwoPartners:
    """Two unpaired machines whose ranks join and leave groups, each at its own time."""

    def __init__(self, directory):
        self.lab = Lab(directory, 0, "AB")
        self.peers = list(self.lab.peers.values())
        self.notifications = []
        for peer in self.peers:
            peer.driver.effects |= dict.fromkeys(
                [effects.NotifyJoined, effects.Fail], self.notifications.append
            )

    def join(self, rank, gid):
        members = [Member(rank=n, pid=1, host=each.name, who=each.me) for n, each in enumerate(self.peers)]
        sizes = {"rank": rank, "size": 2, "timeout_s": 60.0}
        join = JoinGroup(gid=gid, job="ddp", name="default", options=GroupOptions(), members=members, **sizes)
        self.peers[rank].event(events.RankJoined(ConnId(2), join, pid=2))

    def leave(self, rank, gid):
        self.peers[rank].event(events.RankLeft(bytes.fromhex(gid), rank, clean=True, reason="destroyed"))

    def run_group(self, gid, join_skew_s, leave_skew_s):
        self.join(0, gid)
        self.lab.world.advance(join_skew_s)
        self.join(1, gid)
        self.lab.world.advance(10)
        assert [type(each) for each in self.notifications] == [effects.NotifyJoined] * 2
        self.notifications.clear()
        self.leave(1, gid)
        self.lab.world.advance(leave_skew_s)
        self.leave(0, gid)


def test_the_grant_of_a_process_group_ends_with_it(tmp_path):
    pair = TwoPartners(tmp_path)
    a, b = pair.peers
    pair.run_group("01" * 16, 0.0, 0.0)
    assert a.accepts(b)
    pair.lab.world.advance(GRACE_S + 2 * CHECK_INTERVAL_S)
    assert not a.accepts(b)
    assert not b.accepts(a)
    assert not a.core.peers.contacts
    assert not b.core.peers.contacts


def test_a_partner_is_not_asked_to_relay_to_a_machine_outside_its_job(tmp_path):
    lab = Lab(tmp_path, 0, "ABCD")
    a, b, c, partner = lab.peers.values()
    lab.pair(a, b)
    lab.pair(a, c)
    lab.form_group(a, partner)
    lab.advance(5)
    relays = set()
    dial = a.driver.effects[effects.Dial]

    def record(effect):
        if effect.endpoint.startswith(RELAY_SCHEME):
            relays.add(effect.endpoint.removeprefix(RELAY_SCHEME).partition("/")[0])
        dial(effect)

    a.driver.effects[effects.Dial] = record
    lab.partition(a, b)
    lab.advance(90)
    assert "D" in lab.connected_to("A")
    assert relays == {c.id}


@pytest.mark.parametrize("leave_skew_s", [0.0, 0.7, 3.0, 40.0])
def test_the_next_group_forms_whenever_the_previous_grant_ends(tmp_path, leave_skew_s):
    pair = TwoPartners(tmp_path)
    for number, pause_s in enumerate(tenths / 10 for tenths in range(0, 80, 3)):
        pair.run_group(f"{number + 1:032x}", 0.5, leave_skew_s)
        pair.lab.world.advance(pause_s)


@pytest.mark.table("simulations", in_ci=["0"])
@pytest.mark.parametrize(
    "seed", [*range(4), *(pytest.param(n, marks=pytest.mark.soak) for n in range(4, 100))]
)
def test_no_other_key_is_ever_connected(tmp_path, seed):
    lab = Lab(tmp_path, seed)
    for _ in range(40):
        lab.act()
    lab.heal()
    for peer in lab.peers.values():
        lab.boot(peer, None)
    lab.advance(120)
    for one, other in permutations(lab.peers.values(), 2):
        is_mutual = other.id in one.may_be_connected() and one.id in other.may_be_connected()
        assert (other.name in lab.connected_to(one.name)) == is_mutual, (one.name, other.name, lab.counts)
