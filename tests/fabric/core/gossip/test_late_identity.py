"""A member whose identity is late is asked for with backoff, and is suspected before it is declared dead."""

from __future__ import annotations

from random import Random

from support.simulation.peernet import identity

from frogzmq.fabric.core.gossip.members import ALIVE, SUSPECT
from frogzmq.fabric.core.gossip.swim import Swim
from frogzmq.fabric.wire.messages.membership import Alive, AskCards, Card, News, Probe

ME, NEIGHBOR, LATE = (identity(number, f"m{number}") for number in (1, 2, 3))


class Observer:
    """A peer whose only neighbor has told it of another member, and answers nothing but probes."""

    def __init__(self):
        self.swim = Swim(ME, 1, Random(1))
        self.swim.on_connected(NEIGHBOR, 1, 0.0)
        self.now = 0.0
        self.sent = []
        self.receive(News(rows=[(LATE.peer, 1, ALIVE, LATE.peer, "")]))

    def receive(self, message):
        self.swim.receive(NEIGHBOR.peer, message, self.now)

    @property
    def status(self):
        return self.swim.members.records[LATE.peer].status

    def run(self, until_s):
        """Run until that time, or until the late member's status changes."""
        status = self.status
        while self.status == status and self.swim.runtime.deadline <= until_s:
            self.now = self.swim.runtime.deadline
            self.swim.tick(self.now)
            for _, message in self.swim.drain()[0]:
                self.sent.append(message)
                if isinstance(message, Probe):
                    self.receive(Alive(**dict(message) | {"rows": []}))


def test_member_stays_alive_while_its_identity_is_requested_less_and_less_often():
    observer = Observer()
    observer.run(50.0)
    assert observer.status == ALIVE
    assert 10 < sum(isinstance(message, AskCards) for message in observer.sent) < 25
    observer.receive(Card(incarnation=1, who=LATE))
    assert observer.swim.members.has_identity(LATE.peer)


def test_member_without_an_identity_is_suspected_and_can_refute_that():
    observer = Observer()
    observer.run(100.0)
    assert observer.status == SUSPECT
    rows = [row for message in observer.sent if isinstance(message, News) for row in message.rows]
    assert (LATE.peer, 1, SUSPECT) in [row[:3] for row in rows]
    observer.receive(News(rows=[(LATE.peer, 2, ALIVE, LATE.peer, "")]))
    observer.run(observer.now + 30)
    assert observer.status == ALIVE


def test_member_that_neither_has_an_identity_nor_refutes_is_declared_dead():
    observer = Observer()
    observer.run(100.0)
    observer.run(100.0)
    assert observer.swim.members.is_gone(LATE.peer)
    assert not observer.swim.dissemination.unidentified
