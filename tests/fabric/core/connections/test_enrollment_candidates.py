"""When an enrolling peer asks each address."""

from __future__ import annotations

from frogzmq.fabric.core.connections.enrollment import RETRY_MAX_S, Candidates


def test_an_address_is_asked_until_its_peer_is_connected_and_again_after_it_is_lost():
    candidates, connected = Candidates(), set()
    candidates.update({"pod": ""})
    assert candidates.due(0.0, connected.__contains__) == ["pod"]
    candidates.on_answer("pod", "a", 0.0)
    connected.add("a")
    candidates.update({"pod": ""})
    assert candidates.due(100.0, connected.__contains__) == []
    connected.clear()
    assert candidates.due(100.0, connected.__contains__) == ["pod"]


def test_dead_addresses_are_retried_at_a_bounded_rate_and_after_new_ones():
    candidates = Candidates()
    candidates.update({"dead": ""})
    asked = []
    for now in range(600):
        if candidates.due(now, lambda peer: False):
            asked.append(now)
            candidates.on_failure("dead", now)
    assert asked[:3] == [0, 1, 3]
    assert asked[-1] - asked[-2] == RETRY_MAX_S
    candidates.update({"dead": "", "new": ""})
    assert candidates.due(1000.0, lambda peer: False) == ["new", "dead"]
