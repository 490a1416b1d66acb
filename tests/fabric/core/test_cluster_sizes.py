"""Both sides of each threshold in the core that depends on the number of machines."""

from __future__ import annotations

import math
from random import Random
from unittest.mock import Mock

import pytest
from support.simulation import store_network
from support.simulation.cluster_life import FORM_TIMEOUT_S, PairedCluster, formed
from support.simulation.peernet import identity

from frogzmq.base.types import ConnId, Descriptor, OpKind, ReduceOp
from frogzmq.fabric.client.store import _Search
from frogzmq.fabric.core import events
from frogzmq.fabric.core.collectives.group import Group
from frogzmq.fabric.core.collectives.repair import BLACK_HOLE_GRACE_S, POINT_TO_POINT_SEQ
from frogzmq.fabric.core.collectives.status import MAX_STRAGGLERS_SHOWN, waits_snapshot
from frogzmq.fabric.core.collectives.stragglers import StragglerWait
from frogzmq.fabric.core.connections import dialer
from frogzmq.fabric.core.connections.authorization import Authorization, Grantor, Source
from frogzmq.fabric.core.connections.contact import RELAY_SCHEME, Contact, State
from frogzmq.fabric.core.connections.enrollment import Candidates
from frogzmq.fabric.core.connections.routes import Route
from frogzmq.fabric.core.effects import Dial, Send
from frogzmq.fabric.core.gossip import anti_entropy, dissemination, failure_detector, members
from frogzmq.fabric.core.gossip.members import (
    ALIVE,
    DEAD,
    MONITOR_RINGS,
    NEIGHBORS_PER_SIDE,
    distance,
    positions,
)
from frogzmq.fabric.core.gossip.runtime import LAN
from frogzmq.fabric.core.jobs.heartbeats import HeartbeatRelay
from frogzmq.fabric.core.jobs.rendezvous import PUSH_FANOUT
from frogzmq.fabric.core.peer import PeerCore
from frogzmq.fabric.core.plan.chunk_size import INTERNET_BPS, LAN_BPS
from frogzmq.fabric.core.settings import MAX_REJECTED_PEERS, CoreSettings, Counters
from frogzmq.fabric.core.store import availability
from frogzmq.fabric.core.store.fetch import MAX_SOURCES, Fetch
from frogzmq.fabric.core.store.fetcher import MAX_ASKED_NEIGHBORS
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.connections import Welcome
from frogzmq.fabric.wire.messages.groups import GroupOptions, JoinGroup, Member
from frogzmq.fabric.wire.messages.heartbeats import Heartbeat, Status, TeamPhase
from frogzmq.fabric.wire.messages.jobs import JobJoin, JobRecordMessage
from frogzmq.fabric.wire.messages.membership import AskCards, News, Probe, ProbeFor, Share, TableId
from frogzmq.fabric.wire.messages.pairing import HostRecord
from frogzmq.fabric.wire.messages.store import Availability, ContentQuery, HoldingsRecord

ME = identity(0, "me")


def around(limit):
    """Run a test with ``count`` at a limit, and just above it."""
    return pytest.mark.parametrize("count", [limit, limit + 1])


def machines(count):
    return [identity(number, f"m{number}") for number in range(1, count + 1)]


def core_with_links(count, **settings):
    """Return a core that has links to ``count`` other machines."""
    core = PeerCore(ME, CoreSettings(**settings), Random(1))
    for who in machines(count):
        core.connect(who, 0.0)
        core.handle(events.LinkReceived(who.endpoints[0], Welcome(who=who)), 0.0)
    return core


def swim_with(count):
    """Return a peer that knows ``count`` other members, and has nothing left to send."""
    swim = core_with_links(0).membership.swim
    for who in machines(count):
        swim.members.put(who.peer, members.MemberState(1, ALIVE, who))
    return swim


def sent(swim, kind, until_s):
    """Run the timers, and return the ``(recipient, message)`` pairs of one type."""
    while swim.runtime.deadline <= until_s:
        swim.tick(swim.runtime.deadline)
    return [(peer, message) for peer, message in swim.drain()[0] if isinstance(message, kind)]


def announce(swim, count):
    """Have the first member report ``count`` new ones."""
    source = machines(1)[0].peer
    for number in range(1000, 1000 + count):
        swim.dissemination.apply((f"{number:016x}", 1, ALIVE, source, ""), source, 0.0)


# --------------------------------------------------------------------------------------------- gossip
@pytest.mark.parametrize("count", range(NEIGHBORS_PER_SIDE - 1, 2 * MONITOR_RINGS + 3))
def test_all_members_are_monitored_up_to_eight_and_then_the_ring_neighbors(count):
    member_list = swim_with(count).members
    others = [who.peer for who in machines(count)]
    nearest = {
        min(others, key=lambda peer: distance(positions(ME.peer), positions(peer), side))
        for side in range(2 * MONITOR_RINGS)
    }
    assert set(member_list.monitored) == (set(others) if count <= 2 * MONITOR_RINGS else nearest)
    assert (len(member_list.monitors_of(others[0])) == count - 1) == (count <= 2 * MONITOR_RINGS)


@around(dissemination.FANOUT)
def test_update_is_pushed_to_a_few_members(count):
    swim = swim_with(count)
    swim.dissemination.refute(swim.dissemination.incarnation, 0.0)
    assert len(sent(swim, News, 0.0)) == dissemination.FANOUT


@pytest.mark.parametrize(("count", "limit"), [(99, 8), (100, 9)])
def test_update_is_sent_more_often_from_100_members_on(count, limit):
    assert dissemination.retransmit_limit(count) == limit


@pytest.mark.parametrize(("size", "needed"), [(3, 0), (4, 1), (6, 3), (7, 3)])
def test_suspicion_needs_more_confirmations_in_a_larger_cluster(size, needed):
    swim = swim_with(size - 1)
    suspect = machines(1)[0].peer
    swim.dissemination.accuse(suspect, "no response", 0.0)
    suspicion = swim.dissemination.suspects[suspect]
    assert suspicion.needed == needed
    assert suspicion.deadline == LAN.min_suspicion_s * (LAN.max_suspicion_factor if needed else 1)


@pytest.mark.parametrize("bystanders", [0, 1, 3, 4])
def test_a_few_members_are_asked_for_an_indirect_probe(bystanders):
    swim = swim_with(1 + bystanders)
    swim.detector.probe(machines(1)[0].peer, 0.0)
    requests = sent(swim, ProbeFor, 2 * LAN.ack_timeout_s)
    assert len(requests) == min(bystanders, failure_detector.INDIRECT_PROBES)


@around(failure_detector.MAX_PROBED_AT_ONCE)
def test_peer_that_is_cut_off_probes_every_member_unless_the_cluster_is_large(count):
    swim = swim_with(count - 1)
    swim.runtime.health_score = limits.WORST_HEALTH_SCORE
    swim.detector.probe(machines(1)[0].peer, 0.0)
    probed = {peer for peer, _ in sent(swim, Probe, 12.0)}
    assert (len(probed) == count - 1) == (count <= failure_detector.MAX_PROBED_AT_ONCE)


@around(dissemination.PUSH_BATCH_SIZE)
def test_updates_about_many_members_are_pushed_in_batches(count):
    swim = swim_with(2)
    announce(swim, count)
    targets = (ME.peer,)
    queue = swim.dissemination.updates
    batches = [len(rows) for _ in range(2) for _, rows in queue.flush(targets, 8)]
    assert (batches[0], sum(batches)) == (dissemination.PUSH_BATCH_SIZE, count)


@around(limits.REQUESTED_IDENTITIES)
def test_identities_of_many_members_are_requested_in_batches(count):
    swim = swim_with(2)
    announce(swim, count)
    requests = [message.peers for _, message in sent(swim, AskCards, 5.0)]
    assert len(requests[0]) == limits.REQUESTED_IDENTITIES
    assert len({peer for peers in requests for peer in peers}) == count


@around(limits.MEMBER_ROWS)
def test_long_member_list_is_shared_in_several_messages(count):
    shares = list(swim_with(0).table.pack([(ME.peer, 1, ALIVE, ME.peer, "")] * count))
    assert sum(len(share.rows) for share in shares) == count
    assert len(shares) == math.ceil(count / limits.MEMBER_ROWS)


@around(limits.HOST_ROWS)
def test_long_list_of_hosts_is_shared_in_several_messages(count):
    messages = list(core_with_links(0).hosts.pack([HostRecord(key="0" * 40, name="", endpoints=[])] * count))
    assert sum(len(message.rows) for message in messages) == count
    assert len(messages) == math.ceil(count / limits.HOST_ROWS)


@around(4)
def test_member_list_is_bounded(count, monkeypatch):
    monkeypatch.setattr(members, "CLUSTER_MEMBERS", 5)
    swim = swim_with(0)
    announce(swim, count)
    assert swim.members.live_count == 5


@pytest.mark.parametrize(("living", "is_suspected"), [(4, False), (5, True)])
def test_failures_are_ignored_if_they_come_from_a_side_of_at_most_half_the_size(living, is_suspected):
    swim = swim_with(7)
    sender, other = (who.peer for who in machines(2))
    swim.table.on_share(sender, Share(living=living, doubt=0, rows=[(other, 1, DEAD, sender, "")]), 0.0)
    assert (other in swim.dissemination.suspects) == is_suspected


@pytest.mark.parametrize(("living", "doubt", "is_revived"), [(7, 0, False), (8, 0, True), (8, 8, False)])
def test_side_of_at_most_half_the_size_withdraws_its_failures_for_a_healthy_one(living, doubt, is_revived):
    swim = swim_with(4)
    sender, other = (who.peer for who in machines(2))
    swim.dissemination.apply((other, 1, DEAD, ME.peer, ""), ME.peer, 0.0)
    swim.table.on_share(sender, Share(living=living, doubt=doubt, rows=[(other, 1, ALIVE, sender, "")]), 0.0)
    assert swim.members.is_gone(other) != is_revived


@pytest.mark.parametrize(("count", "num_spread"), [(3, 3), (4, 0)])
def test_shared_members_are_spread_unless_they_outnumber_the_known_ones(count, num_spread):
    swim = swim_with(2)
    rows = [(f"{number:016x}", 1, ALIVE, ME.peer, "") for number in range(1000, 1000 + count)]
    swim.table.on_share(machines(1)[0].peer, Share(living=count, doubt=0, rows=rows), 0.0)
    assert len(swim.dissemination.updates.active) == num_spread


@around(anti_entropy.MAX_TRACKED_COMPARISONS)
def test_comparisons_with_a_bounded_number_of_members_are_remembered(count):
    swim = swim_with(count)
    swim.anti_entropy.check_digests(ME.peer, [1] * len(TableId), 0.0)  # The difference has to last.
    for number, who in enumerate(machines(count), 1):
        digests = [1, *swim.anti_entropy.digests(who.peer)[1:]]
        swim.anti_entropy.check_digests(who.peer, digests, number * LAN.settle_s)
    assert len(swim.anti_entropy._attempts) == anti_entropy.MAX_TRACKED_COMPARISONS


@around(failure_detector.MAX_RELAYED)
def test_probes_on_behalf_of_others_are_bounded(count):
    swim = swim_with(1)
    for who in machines(count):
        swim.detector.on_probe_for(who.peer, ProbeFor(nonce=1, target=machines(1)[0].peer), 0.0)
    assert len(swim.drain()[0]) == failure_detector.MAX_RELAYED


@around(16)
def test_round_trip_times_of_former_neighbors_are_dropped_eventually(count):
    detector = swim_with(1).detector
    for who in machines(count):
        detector._record_rtt(who.peer, 0.001, failure_detector.INITIAL_COORDINATES, 0.0)
    assert len(detector.rtts) == (count if count <= 16 else 1)


@around(3)
def test_coordinates_of_other_members_are_bounded(count, monkeypatch):
    monkeypatch.setattr(failure_detector, "MAX_COORDINATES", 3)
    detector = swim_with(count).detector
    rows = [(who.peer, 0.0, failure_detector.INITIAL_COORDINATES) for who in machines(count)]
    detector._merge_coordinates(rows, 0.0)
    assert len(detector.member_coordinates) == 3


@around(limits.MONITORED_MACHINES)
def test_monitoring_opens_a_bounded_number_of_links(count):
    core = core_with_links(0)
    for who in machines(count):
        core.membership.members.put(who.peer, members.MemberState(1, ALIVE, who))
    out = []
    core.membership.keep_links(limits.MONITORED_MACHINES, 0.0, out)
    assert sum(isinstance(effect, Dial) for effect in out) == limits.MONITORED_MACHINES


# ---------------------------------------------------------------------------------------- connections
@around(dialer.RELAYS_PER_PASS)
def test_relays_are_tried_a_few_at_a_time_until_all_have_had_a_turn(count):
    relays = [Contact(who, State.UP, endpoint=who.endpoints[0]) for who in machines(count)]
    target = Contact(identity(99, "target"))
    tried = set()
    for target.dialing.passes in (1, 2):
        dialer.Dialer(ME, CoreSettings(), Random(1)).begin_pass(target, relays, 0.0)
        relayed = [endpoint for endpoint in target.dialing.fallbacks if endpoint.startswith(RELAY_SCHEME)]
        assert len(relayed) == dialer.RELAYS_PER_PASS
        tried.update(relayed)
    assert len(tried) == count


@around(dialer.MAX_OPEN_TRIALS)
def test_better_paths_are_sought_for_a_bounded_number_of_machines_at_once(count):
    links = dialer.Dialer(ME, CoreSettings(), Random(1))
    links.route = lambda endpoint: Route("eth0", same_subnet=True, speed=1e9)
    search = dialer.PathSearch(links)
    contacts = [Contact(who, State.UP, endpoint=f"{RELAY_SCHEME}a/{who.peer}") for who in machines(count)]
    for contact in contacts:
        contact.rtt.sample(0.1)
        search._start_search(contact, 0.0)
    assert sum(len(contact.search.trials) for contact in contacts) == dialer.MAX_OPEN_TRIALS
    assert all(contact.search.start_at < math.inf for contact in contacts)


def measure_distances(core, now):
    """Answer each probe at once. Return how many there were."""
    finder = core.site_finder
    finder.next_probe(now, lambda peer: 0.0)
    count = 0
    while probe := finder.next_probe(now + 1, lambda peer: 0.0):
        finder.on_reply(probe.peer, probe.nonce, now + 1)
        count += 1
    return count


@pytest.mark.parametrize(("others", "probes"), [(1, 0), (2, 2)])
def test_distances_are_measured_from_three_machines_on(others, probes):
    assert measure_distances(core_with_links(others), 0.0) == probes


@pytest.mark.parametrize(("max_peers", "probes"), [(3, 1), (4, 0)])
def test_distance_outlives_its_link_unless_more_machines_were_measured_than_fit(max_peers, probes):
    core = core_with_links(3, max_peers=max_peers)
    first, second, _, fourth = machines(4)

    def replace_link(old, new, now):
        core.peers.release(old.peer)
        core.connect(new, now)
        core.handle(events.LinkReceived(new.endpoints[0], Welcome(who=new)), now)
        return measure_distances(core, now)

    assert measure_distances(core, 0.0) == 3
    assert replace_link(first, fourth, 2.0) == 1
    assert replace_link(second, first, 4.0) == probes


@around(limits.HOSTS)
def test_addresses_for_enrollment_are_bounded(count):
    candidates = Candidates()
    candidates.update({f"tcp://host{number}:1": "" for number in range(count)})
    assert len(candidates.due(0.0, lambda peer: False)) == limits.HOSTS


@around(limits.HOSTS)
def test_withdrawn_machines_are_bounded(count):
    authorization = Authorization()
    authorization.replace(Grantor(Source.KNOWN_HOST), {}, [f"{number:016x}" for number in range(count)])
    assert len(authorization.withdrawn) == limits.HOSTS


@around(MAX_REJECTED_PEERS)
def test_rejections_are_counted_for_a_bounded_number_of_machines(count):
    counters = Counters()
    for number in range(count):
        counters.count_rejection(str(number))
    assert len(counters.rejected_by_peer) == MAX_REJECTED_PEERS


# ----------------------------------------------------------------------------------------------- jobs
def join_job(core):
    """Start a job, and return the messages with this machine's record."""
    join = JobJoin(
        job="job", num_ranks=1, node_rank=-1, min_size=2, max_size=2, last_call_s=0.0, timeout_s=60.0
    )
    out = core.handle(events.JobRequestReceived(ConnId(1), 1, join), 0.0)
    return [effect for effect in out if isinstance(effect, Send) and type(effect.message) is JobRecordMessage]


@around(PUSH_FANOUT)
def test_job_record_is_pushed_to_a_bounded_number_of_bystanders(count):
    assert len({send.peer for send in join_job(core_with_links(count))}) == PUSH_FANOUT


@around(3)
def test_round_has_a_bounded_number_of_machines(count, monkeypatch):
    monkeypatch.setattr(limits, "ROUND_PEERS", 3)
    cluster = PairedCluster(count)
    processes = cluster.launch("job", cluster.peers)
    cluster.world.advance(FORM_TIMEOUT_S)
    assert formed(processes) == (count <= 3)


@around(3)
def test_peer_keeps_the_heartbeats_of_a_bounded_number_of_members(count, monkeypatch):
    monkeypatch.setattr(limits, "TEAM_MEMBERS", 3)
    cluster = PairedCluster(count)
    team = cluster.launch("team", cluster.peers, member=True)
    cluster.world.advance(2)
    cluster.heartbeats(team)
    assert len(cluster.peers["A"].core.jobs.teams._latest["team"]) == 3


@around(3)
def test_peer_remembers_a_bounded_number_of_partners_of_a_member(count, monkeypatch):
    monkeypatch.setattr(limits, "TEAM_MEMBERS", 3)
    processes = [Mock(pid=pid, join=Mock(job="team")) for pid in range(count + 1)]
    monkeypatch.setattr(
        "frogzmq.fabric.core.jobs.heartbeats.team_members", lambda participants, job: processes
    )
    relay = HeartbeatRelay(Mock(eligible_records=lambda job: {}), Mock(), {}, lambda: ME)
    status = Status(TeamPhase.TRAINING, view="ab" * 8)
    first, *partners = processes
    for partner in partners:
        for process in (first, partner, first):
            beat = Heartbeat(id=f"{process.pid:016x}", pid=process.pid, status=status)
            relay.on_local_heartbeat(process, beat, 0.0, [])
    assert [pid for _, pid in relay.local_members("team")[0]["partners"]] == [1, 2, 3]


@around(limits.JOB_DENIALS)
def test_job_record_lists_a_bounded_number_of_denied_machines(count):
    core = core_with_links(1)
    core.peers.denied.update(f"{number:016x}" for number in range(1000, 1000 + count))
    assert len(join_job(core)[0].message.denies) == limits.JOB_DENIALS


# ---------------------------------------------------------------------------------------------- store
@around(3)
def test_holdings_of_a_bounded_number_of_machines_are_kept(count, monkeypatch):
    monkeypatch.setattr(limits, "HOLDINGS_RECORDS", 3)
    core = core_with_links(count)
    for who in machines(count):
        core.holdings.on_record(who.peer, HoldingsRecord(peer=who.peer, version=1, holdings=[]), 0.0, [])
    assert len(core.holdings.records) == 3


@around(MAX_SOURCES)
def test_holder_becomes_a_source_in_place_of_one_that_has_nothing(count):
    fetch = Fetch(events.FetchStarted(ConnId(1), [], 60.0), Random(1), 0.0)
    *neighbors, holder = (who.peer for who in machines(count))
    for peer in neighbors:
        fetch.add_source(peer, named=False)
        fetch.sources[peer].availability = Availability.NONE
    fetch.add_source(holder, named=True)
    assert holder in fetch.sources
    assert len(fetch.sources) == MAX_SOURCES


@around(MAX_ASKED_NEIGHBORS)
def test_bounded_number_of_neighbors_is_asked_for_content_that_gossip_does_not_list(count):
    network = store_network.Network(0)
    receiver, *_ = (network.add(f"m{number}") for number in range(count + 1))
    asked = set()
    network.send_message = lambda sender, peer, message: asked.add(peer)
    receiver.fetch(store_network.chunks_of(1, chunk_bytes=1))
    assert len(asked) == MAX_ASKED_NEIGHBORS


@around(limits.OTHER_RECEIVERS)
def test_source_names_a_bounded_number_of_other_receivers(count):
    network = store_network.Network(0)
    exchange = network.add("source").exchange
    query = ContentQuery(content=store_network.CONTENT, fetching=True)
    out = []
    for who in machines(count + 1):
        exchange.messages[ContentQuery](who.peer, query, 0.0, out)
    *_, last = (effect.message for effect in out if isinstance(effect, Send))
    assert len(last.receivers) == limits.OTHER_RECEIVERS


@around(limits.FETCH_SOURCES)
def test_process_names_a_bounded_number_of_sources(count):
    search = _Search(store_network.CONTENT, [who.peer for who in machines(count)], 60.0, None, urgent=False)
    assert len(search.hints) == limits.FETCH_SOURCES


@around(3)
def test_bounded_number_of_receivers_is_subscribed_but_all_are_answered(count, monkeypatch):
    monkeypatch.setattr(availability, "MAX_SUBSCRIPTIONS", 3)
    exchange = store_network.Network(0).add("source").exchange
    query = ContentQuery(content=store_network.CONTENT, fetching=True)
    peers = [who.peer for who in machines(count + 1)]
    out = []
    for peer in peers:
        exchange.messages[ContentQuery](peer, query, 0.0, out)
    replies = [effect for effect in out if isinstance(effect, Send)]
    assert [reply.peer for reply in replies] == peers
    assert replies[-1].message.receivers == peers[:3]

    # A subscriber can renew while the table is full.
    exchange.messages[ContentQuery](peers[0], query, availability.SUBSCRIPTION_S / 2, [])
    out = []
    exchange.messages[ContentQuery](peers[-1], query, availability.SUBSCRIPTION_S, out)
    assert out[0].message.receivers == peers[:1]


# ---------------------------------------------------------------------------------------- collectives
def group_of(count, uplink=0.0):
    """Return a group with one rank on each of ``count`` machines, as the last machine sees it."""
    ranks = [
        Member(rank=rank, pid=1, host=who.name, who=who.model_copy(update={"uplink": uplink}))
        for rank, who in enumerate(machines(count))
    ]
    join = JoinGroup(
        gid="ab" * 16,
        job="",
        name="default",
        rank=count - 1,
        size=count,
        timeout_s=60.0,
        options=GroupOptions(),
        members=ranks,
    )
    site_finder = Mock(neighbors=lambda identities: [0])
    return Group(join, ranks[-1].who.peer, CoreSettings(), Mock(), Counters(), {}, site_finder)


@pytest.mark.parametrize(("count", "reports"), [(2, 0), (3, 1), (5, 1), (6, 0)])
def test_bandwidth_is_reported_from_three_machines_up_to_a_full_table(count, reports, monkeypatch):
    monkeypatch.setattr(limits, "BANDWIDTH_ROWS", 5)
    out = []
    group_of(count).plans.on_measurement(1e8, 0.0, out)
    assert len(out) == reports


@pytest.mark.parametrize(("count", "reports"), [(2, 0), (3, 1), (5, 1), (6, 0)])
def test_neighbors_are_reported_from_three_machines_up_to_a_full_table(count, reports, monkeypatch):
    monkeypatch.setattr(limits, "BANDWIDTH_ROWS", 5)
    out = []
    group_of(count).plans.on_formed(dict.fromkeys(range(count)), 0.0, out)
    assert len(out) == reports


@pytest.mark.parametrize(("count", "assumed_bps"), [(2, LAN_BPS), (3, INTERNET_BPS)])
def test_only_two_unmeasured_machines_get_the_chunks_of_a_lan(count, assumed_bps):
    descriptor = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "int32", (1 << 20,))
    pieces = {
        uplink: group_of(count, uplink).plans.local_plan(1, descriptor).plan.num_pieces
        for uplink in (0.0, LAN_BPS, INTERNET_BPS)
    }
    assert pieces[LAN_BPS] != pieces[INTERNET_BPS]
    assert pieces[0.0] == pieces[assumed_bps]


@around(2)
def test_black_hole_fails_a_group_at_once_unless_a_third_machine_could_help(count):
    group = group_of(count)
    is_broken = []
    for now in (0.0, BLACK_HOLE_GRACE_S / 2, BLACK_HOLE_GRACE_S):
        group.repairs.record_request(0, POINT_TO_POINT_SEQ, now)
        group.repairs.on_mtu_black_hole([group.hosts[0].peer], now, [])
        is_broken.append(group.broken)
    assert is_broken == [count == 2, count == 2, True]


@around(MAX_STRAGGLERS_SHOWN)
def test_status_lists_the_worst_remote_stragglers_and_every_local_one(count):
    group = group_of(count + 1)
    waits = [StragglerWait([rank], rank, 60.0 - rank) for rank in range(count + 1)]
    group.stragglers = Mock(elapsed_s=60.0, longest_waits=lambda host_of: waits)
    listed = [rank for row in waits_snapshot(group)["for"] for rank in row["ranks"]]
    assert listed == [*range(MAX_STRAGGLERS_SHOWN), group.my_host]
