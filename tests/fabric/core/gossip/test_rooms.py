"""Paired machines stay usable in clusters in which not every member monitors every other one."""

from __future__ import annotations

import pytest
from support.simulation.rooms import NAT_TIMEOUT_S, SETTLE_S, Room

pytestmark = pytest.mark.integration


@pytest.mark.table("simulations", in_ci=["4"])
@pytest.mark.parametrize("seed", range(8))
def test_30_machines_are_usable_after_nights_reboots_and_outages(seed, tmp_path):
    room = Room(30, seed, laptops=3)
    room.world.advance(40)  # Unneeded links are closed by now.
    faults = [room.night, room.reboot, room.outage]
    faults += room.rng.choices(faults, k=seed % 4)
    for fault in room.rng.sample(faults, len(faults)):
        fault()
        room.world.advance(room.rng.uniform(0, 30))
    room.world.advance(SETTLE_S)
    room.check_all_are_usable(tmp_path)


@pytest.mark.table("simulations", in_ci=["9", "10"])
@pytest.mark.parametrize("size", [9, 10, 30])
def test_idle_laptop_keeps_its_tunnels_with_little_traffic(size, tmp_path):
    """Up to nine machines all monitor each other."""
    room = Room(size)
    room.world.advance(20)
    room.counts.clear()
    room.network.sent_bytes.clear()
    idle_s = NAT_TIMEOUT_S + 10
    room.world.advance(idle_s)
    room.check_all_are_usable(tmp_path)
    assert room.counts["connections"] == 0
    traffic = sum(nbytes for pair, nbytes in room.network.sent_bytes.items() if "laptop0" in pair)
    assert traffic / idle_s < 1000


def test_idle_link_that_breaks_silently_is_replaced(tmp_path):
    room = Room(12)
    (laptop,) = room.laptops
    monitored = laptop.core.membership.members.monitored
    workstation = next(other for other in room.workstations if other.id not in monitored)
    laptop.connections[workstation.tunnel].is_broken = True
    room.world.advance(SETTLE_S)
    room.check_all_are_usable(tmp_path)


@pytest.mark.table("simulations", in_ci=["lan-1-16"])
@pytest.mark.parametrize(("laptops", "size"), [(1, 16), (1, 50), (2, 50)])
@pytest.mark.parametrize("delay_s", [0.001, 0.02], ids=["lan", "internet"])
def test_laptop_notices_within_two_minutes_that_a_room_has_lost_power(delay_s, laptops, size, tmp_path):
    room = Room(size + laptops, laptops=laptops, delay_s=delay_s)
    laptop = room.laptops[0]
    assert laptop.live_count == size + laptops
    for workstation in room.workstations:
        workstation.power_off()
    room.world.advance(120)
    assert not laptop.shown_as_up(tmp_path) & {workstation.name for workstation in room.workstations}
    assert laptop.live_count <= laptops


@pytest.mark.table("simulations", in_ci=["40"])
@pytest.mark.parametrize("outage_s", [10, 20, 30, 40, 60, 120])
def test_laptop_that_was_offline_does_not_get_the_others_declared_dead(outage_s, tmp_path):
    room = Room(14)
    (laptop,) = room.laptops
    laptop.switch = "offline"
    room.world.advance(outage_s)
    laptop.switch = "room"
    room.world.advance(SETTLE_S)
    room.check_all_are_usable(tmp_path)
    for workstation in room.workstations:
        assert workstation.core.membership.members.gone.keys() <= {laptop.id}
