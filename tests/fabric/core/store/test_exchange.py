"""The store's transfer protocol in a seeded simulation. All times are virtual."""

import pytest
from support.simulation.store_network import Network, chunks_of

from frogzmq.fabric.core import events
from frogzmq.fabric.core.store.fetcher import MAX_UNDELIVERED_BYTES
from frogzmq.fabric.wire.content import CUT_BYTES

MB = 1e6
SEEDS = range(3)


def seconds(size, bps=100e6):
    return 8 * size / bps


def finished_at(machine, conn=1):
    at, done = machine.results[conn]
    assert not done.code, done.text
    return at


def failure(machine, conn=1):
    at, done = machine.results[conn]
    return at, f"{done.code}: {done.text}"


def distribute(network, size, receivers=3):
    """Start fetches on several machines within one second. Only the first machine has the content."""
    chunks = chunks_of(size)
    source = network.add("source")
    source.hold(chunks)
    others = [network.add(f"r{number}") for number in range(receivers)]
    for machine in others:
        network.after(network.rng.random(), lambda machine=machine: machine.fetch(chunks))
    return source, others


def from_donors(network, size, *uplinks):
    """Start a fetch into a process, as a joining member of a team does."""
    chunks = chunks_of(size)
    donors = [network.add(f"d{number}", uplink) for number, uplink in enumerate(uplinks)]
    for donor in donors:
        donor.hold(chunks)
    joiner = network.add("joiner", downlink_bps=1e9)
    joiner.fetch(chunks, holders={donor.me: {ref.digest for ref in chunks} for donor in donors}, urgent=True)
    return donors, joiner


@pytest.mark.integration
@pytest.mark.parametrize(("latency_s", "receivers"), [(0.0005, 3), (0.04, 3), (0.002, 8)])
def test_the_source_uploads_each_chunk_about_once(latency_s, receivers):
    size = 500 * MB if receivers == 3 else 150 * MB
    network = Network(0, latency_s)
    source, others = distribute(network, size, receivers)
    network.run()
    assert max(map(finished_at, others)) < 1.05 * seconds(size) + 0.5 * receivers
    assert source.sent_bytes < size + 5 * MB * receivers
    for machine in others:
        assert machine.disk == source.disk
        assert machine.stats.store_bytes_received < 1.05 * size


@pytest.mark.parametrize("seed", SEEDS)
def test_lost_messages_and_corrupt_chunks_only_cost_time(seed):
    network = Network(seed, loss=0.03)
    source, others = distribute(network, 100 * MB)
    source.corrupts = 0.02
    others[0].corrupts = 1.0
    network.run()
    assert max(map(finished_at, others)) < 4 * seconds(100 * MB)
    assert all(machine.disk == source.disk for machine in others)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_fetch_survives_the_restart_of_its_source_and_the_loss_of_a_receiver(seed):
    network = Network(seed)
    source, others = distribute(network, 100 * MB)
    network.after(2, lambda: others[0].set_running(False))
    network.after(4, lambda: source.set_running(False))
    network.after(24, lambda: source.set_running(True))
    network.run()
    assert max(map(finished_at, others[1:])) < 20 + 1.4 * seconds(100 * MB)
    assert source.sent_bytes < 125 * MB


@pytest.mark.parametrize("uplinks", [(20e6, 30e6, 50e6), (100e6, 0.5e6), (2e6, 3e6), (1e9,)])
def test_all_sources_are_used_at_their_speed(uplinks):
    size = 132 * MB
    network = Network(0, 0.02)
    donors, joiner = from_donors(network, size, *uplinks)
    network.run()
    assert finished_at(joiner) < 1.03 * seconds(size, sum(uplinks)) + 0.7
    assert sum(donor.sent_bytes for donor in donors) < 1.05 * size
    assert set(joiner.delivered.values()) == {1}


@pytest.mark.parametrize("frozen_at", [0.0, 1.0, 3.5])
def test_the_last_chunks_do_not_wait_for_a_frozen_source(frozen_at):
    network = Network(0)
    donors, joiner = from_donors(network, 100 * MB, 100e6, 100e6)
    network.after(frozen_at, lambda: setattr(donors[0], "frozen", True))
    network.run()
    assert finished_at(joiner) < seconds(100 * MB) - frozen_at + 0.5


def test_a_receiver_that_sleeps_longer_than_the_stall_timeout_continues():
    network = Network(0)
    _, (receiver,) = distribute(network, 50 * MB, 1)
    network.after(2, lambda: setattr(receiver, "frozen", True))
    network.after(300, lambda: setattr(receiver, "frozen", False))
    network.run()
    assert finished_at(receiver) < 305


def test_a_very_slow_link_carries_each_chunk_once():
    network = Network(0)
    (donor,), joiner = from_donors(network, 10 * CUT_BYTES, 0.3e6)
    network.run()
    assert finished_at(joiner) < 1.05 * seconds(10 * CUT_BYTES, 0.3e6)
    assert donor.sent_bytes == 10 * CUT_BYTES


def test_a_fetch_into_a_process_ends_when_no_holder_is_left():
    network = Network(0)
    donors, joiner = from_donors(network, 100 * MB, 100e6, 100e6)
    donors[0].corrupts = 1.0
    network.after(1, lambda: donors[1].set_running(False))
    network.run()
    assert failure(joiner)[1].startswith("ContentNotFound")
    assert "d0 (sent" in failure(joiner)[1]
    assert "d1 (not reachable)" in failure(joiner)[1]
    assert failure(joiner)[0] < 10


def test_a_process_that_does_not_read_gets_a_bounded_backlog():
    network = Network(0)
    _, joiner = from_donors(network, 100 * MB, 1e9)
    joiner.process_reads = False
    network.run(100)
    assert len(joiner.delivered) * CUT_BYTES == MAX_UNDELIVERED_BYTES
    joiner.process_reads = True
    joiner.feed(events.FetchAcknowledged(1, MAX_UNDELIVERED_BYTES))
    network.run()
    assert finished_at(joiner) < 102


def test_overlapping_fetches_share_their_downloads_and_outlive_each_other():
    network = Network(0)
    chunks = chunks_of(60 * CUT_BYTES)
    source, machine = network.add("source"), network.add("receiver")
    source.hold(chunks)
    conns = [machine.fetch(chunks), machine.fetch(chunks), machine.fetch(chunks[20:])]
    network.after(1, lambda: machine.feed(events.TransferClosed(conns[0])))
    network.run()
    assert max(finished_at(machine, conn) for conn in conns[1:]) < 1.2 * seconds(60 * CUT_BYTES)
    assert source.sent_bytes <= 64 * CUT_BYTES  # requests of the closed fetch may be repeated


def test_a_second_fetch_does_not_repeat_the_requests_to_a_slow_source():
    network = Network(0)
    chunks = chunks_of(3 * CUT_BYTES)
    source, machine = network.add("source", 1e6), network.add("receiver")
    source.hold(chunks)
    conns = [machine.fetch(chunks), machine.fetch(chunks)]
    network.run()
    assert all(finished_at(machine, conn) for conn in conns)
    assert source.sent_bytes == 3 * CUT_BYTES


@pytest.mark.integration
def test_many_small_chunks_keep_the_link_busy():
    network = Network(0, 0.002)
    chunks = chunks_of(20 * MB, 2000)
    network.add("source").hold(chunks)
    machine = network.add("receiver")
    machine.fetch(chunks)
    network.run()
    assert finished_at(machine) < 1.2 * seconds(20 * MB)


@pytest.mark.parametrize("trainer", ["source", "receiver"])
def test_a_fetch_into_the_store_yields_to_training_without_starving(trainer):
    network = Network(0)
    source, (receiver,) = distribute(network, 200 * MB, 1)
    machine = source if trainer == "source" else receiver
    machine.trains = True
    network.run(20)
    assert 0.15 < seconds(source.sent_bytes) / 20 < 0.3
    remaining = 200 * MB - source.sent_bytes
    machine.trains = False
    network.run()
    assert finished_at(receiver) < 21 + seconds(remaining)


def test_urgent_fetches_into_the_store_do_not_yield_and_still_share_their_chunks():
    network, chunks = Network(0), chunks_of(100 * MB)
    source, *receivers = machines = [network.add(name) for name in ("source", "a", "b")]
    source.hold(chunks)
    for machine in machines:
        machine.trains = True
    for machine in receivers:
        machine.fetch(chunks, urgent=True)
    network.run()
    assert max(map(finished_at, receivers)) < 1.25 * seconds(100 * MB)


def test_a_lost_chunk_is_sent_again_although_training_keeps_the_link_busy():
    network = Network(0)
    source, (receiver,) = distribute(network, 10 * MB, 1)
    source.trains = True
    network.lost_chunks = 2
    network.run()
    assert finished_at(receiver) < 45


def test_failures_name_the_machines_that_were_asked():
    network = Network(0)
    chunks = chunks_of(10 * MB)
    source, machine = network.add("source"), network.add("receiver")
    unknown = machine.fetch(chunks[:1], to_disk=False)
    network.run()
    assert failure(machine, unknown)[0] < 6
    assert "Asked: source (does not have it)." in failure(machine, unknown)[1]

    source.hold(chunks)
    machine.disk_is_full = True
    full = machine.fetch(chunks)
    network.run()
    assert failure(machine, full)[1] == "StoreFull: The disk is full."

    source.frozen = True
    stalled = machine.fetch(chunks, stall_timeout_s=20)
    network.run()
    assert failure(machine, stalled)[1].startswith("DeadlineExceeded: No data of content cccccccccccc")
    assert "source (does not respond)" in failure(machine, stalled)[1]


@pytest.mark.parametrize("is_private", [False, True])
def test_a_fetch_with_an_audience_tells_no_other_machine_the_digest(is_private):
    network = Network(0)
    chunks = chunks_of(2 * MB)
    holder, outsider, receiver = (network.add(name) for name in ("holder", "outsider", "receiver"))
    holder.hold(chunks)
    receiver.exchange.fetcher._holders = lambda content: []  # it is not announced
    addressed, send = set(), network.send_message
    network.send_message = lambda sender, peer, message: addressed.add(peer) or send(sender, peer, message)
    receiver.fetch(chunks, audience=[holder.me] if is_private else None)
    network.run(60)
    assert finished_at(receiver)
    assert (outsider.me in addressed) != is_private
