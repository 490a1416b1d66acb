"""Team members without torch: clients that join a job as members and do only what a test asks."""

from __future__ import annotations

import os
import secrets
import time

from support.peers.processes import Fleet, PeerProcess
from support.running.waiting import DEADLINE_S

from frogzmq.fabric.client.client import Client
from frogzmq.fabric.client.handles import PendingReply
from frogzmq.fabric.wire.messages.heartbeats import Heartbeat, HeartbeatPart, SendHeartbeat, Status, TeamPhase
from frogzmq.fabric.wire.messages.jobs import JobJoin


def connected_peers(fleet: Fleet, *names: str) -> list[PeerProcess]:
    """Start peers that form one cluster. They connect over loopback, without encryption."""
    config = 'encryption = "off"\nbind = "127.0.0.1"\n'
    first = fleet.start(name=names[0], config=config)
    config += f'peers = ["{first.peek()["me"]["local_endpoint"]}"]'
    peers = [first, *(fleet.start(name=name, config=config) for name in names[1:])]
    for peer in peers:
        peer.wait_for(
            lambda snapshot: sum(row["state"] == "up" for row in snapshot["peers"]) == len(names) - 1
        )
    return peers


class FakeMember:
    """A member of ``job`` on the machine of ``peer``. With ``member=False``, it awaits a round."""

    def __init__(self, peer: PeerProcess, job: str, *, member: bool = True) -> None:
        self.client = Client(peer.runtime_dir)
        self._heartbeat = Heartbeat(id=secrets.token_hex(8), pid=os.getpid())
        self.client.say(
            JobJoin(
                job=job,
                num_ranks=1,
                node_rank=-1,
                min_size=9,
                max_size=9,
                last_call_s=0.0,
                timeout_s=600.0,
                member=member,
            )
        )
        self.announce(Status(TeamPhase.TRAINING))

    def announce(self, *parts: HeartbeatPart) -> None:
        self._heartbeat = self._heartbeat.with_parts(*parts)
        self.client.say(SendHeartbeat(beat=self._heartbeat))

    def wait_for_stop(self) -> str:
        """Wait for a stop request, and return the name of the machine that sent it."""
        request = PendingReply()
        self.client.jobs.on_stop = request.resolve
        assert self.client.connection.wait_for(request, time.monotonic() + DEADLINE_S)
        return request.value

    def close(self) -> None:
        self.client.close()
