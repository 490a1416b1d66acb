"""Publishes events about this machine on a PUB socket. ``wire.published`` defines the topics.

The publisher has no hooks in the core. While there are subscribers, it polls the core's state and publishes
the changes. Operations therefore cost the same with and without subscribers. At thousands of operations per
second, most operations are only counted and not published individually.
"""

from __future__ import annotations

import json
import logging
import math
import os
import time
from collections import Counter
from collections.abc import Callable, Hashable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import zmq

from frogzmq.base.digests import NO_DIGEST
from frogzmq.base.files import write_atomic
from frogzmq.base.platform import files
from frogzmq.base.platform.network import HAS_IPC
from frogzmq.base.types import GroupId
from frogzmq.errors import FrogError
from frogzmq.fabric.daemon.monitoring.subscriber import PUB_SOCKET, TcpAccess, pub_address
from frogzmq.fabric.daemon.transport.listener import EVENTS_DOMAIN
from frogzmq.fabric.daemon.transport.sockets import readable

if TYPE_CHECKING:
    from frogzmq.fabric.core.collectives.group import Group
    from frogzmq.fabric.core.collectives.op import Op
    from frogzmq.fabric.daemon.monitoring.reporter import Reporter
    from frogzmq.fabric.daemon.transport.network import PeerNetwork
    from frogzmq.fabric.wire.reports import MachineUpdate

log = logging.getLogger(__name__)

STATE_POLL_INTERVAL_S = 0.5  # how often the state is polled for changes; an idle event loop adds up to 0.5 s
OPS_POLL_INTERVAL_S = 0.05  # how often operations are polled; a group remembers only its last eight
REPORT_INTERVAL_S = 1.0  # how often reports are requested from the machines
CURVES_INTERVAL_S = 3.0  # how often those reports include the history of the training metrics
MAX_EVENTS_PER_POLL = 500  # operation and contribution events per poll; the rest are published by later polls
SUBSCRIBER_HWM = 2000  # messages queued per subscriber; further ones are dropped
MAX_SUBSCRIPTION_BYTES = 4096  # also limits the handshake of clients that are not authenticated yet
# Topic -> field values that are published when a row (one group, machine or job) disappears from the status.
_FINAL_FIELDS: dict[str, dict[str, Any]] = {
    "group": {"state": "over", "ops_in_flight": 0, "messages_waiting": 0},
    "peer": {"state": "forgotten"},
    "member": {"state": "forgotten"},
    "job": {"participants": []},
}


class Publisher:
    """A ``PeriodicTask`` that publishes state changes. ``read_state`` returns the peer's status."""

    def __init__(
        self,
        network: PeerNetwork,
        directory: Path,
        read_state: Callable[[], dict[str, Any]],
        reporter: Reporter,
    ) -> None:
        self._reporter = reporter
        self.deadline = math.inf
        self._driver = network.driver
        self._transport = network.transport
        self._read_state = read_state
        self._next_state_poll_at = self._next_report_at = self._next_curves_at = 0.0
        self._subscribers: Counter[str] = Counter()  # topic -> how many subscriptions it matches
        self._sequence_numbers: Counter[str] = Counter()  # topic -> sequence number of its last event
        self._rows: dict[str, dict[Hashable, dict[str, Any]]] = {}  # topic -> key -> last published row
        self._published_parts: dict[tuple[GroupId, int], set[int]] | None = None
        """(group, operation number) -> indices of the parts already published, plus -1 once completion has
        been published. Covers the operations that the core still holds. None if there is no subscriber."""
        self._local = self._transport.sockets.context.socket(zmq.XPUB)
        self._local.setsockopt(zmq.SNDHWM, SUBSCRIBER_HWM)
        self._local.setsockopt(zmq.LINGER, 0)
        self._local.setsockopt(zmq.XPUB_VERBOSER, 1)
        self._access: TcpAccess | None = None
        self.bind(directory)
        self._transport.sockets.watch(self._local, self._drain)

    def bind(self, directory: Path) -> None:
        """Accept subscribers in ``directory``. Subscribers that are already connected stay connected."""
        self._path = path = directory / PUB_SOCKET
        self._socket_file: os.stat_result | None = None
        self._transport.sockets.mark_dirty(self._local)
        try:
            if HAS_IPC:
                self._local.bind(pub_address(directory))
                path.chmod(0o600)
            else:
                self._access = self._access or self._listen_on_loopback()
                write_atomic(path, json.dumps(self._access._asdict()), "event stream's keys", private=True)
            self._socket_file = path.stat()
        except (OSError, FrogError, zmq.ZMQError, TypeError) as error:  # TypeError: the directory is gone
            log.warning("Cannot publish events at %s: %s", path, error)

    def _listen_on_loopback(self) -> TcpAccess:
        """Listen on a TCP port that accepts only one new client key, and return how to connect to it."""
        server_public, server_secret = zmq.curve_keypair()
        public, secret = zmq.curve_keypair()
        self._transport.allow_list.subscriber_key = public.decode()
        self._local.setsockopt(zmq.CURVE_SERVER, 1)
        self._local.setsockopt(zmq.CURVE_SECRETKEY, server_secret)
        self._local.setsockopt(zmq.ZAP_DOMAIN, EVENTS_DOMAIN)
        self._local.setsockopt(zmq.MAXMSGSIZE, MAX_SUBSCRIPTION_BYTES)
        port = self._local.bind_to_random_port("tcp://127.0.0.1")
        return TcpAccess(f"tcp://127.0.0.1:{port}", server_public.decode(), public.decode(), secret.decode())

    def close(self) -> None:
        with suppress(OSError):  # after the directory was deleted, the file may be another peer's
            if self._socket_file is not None and os.path.samestat(self._path.stat(), self._socket_file):
                files.remove(self._path)

    def _drain(self) -> bool:
        while readable(self._local):
            message = self._local.recv(zmq.NOBLOCK)
            self.on_subscription(message[1:], 1 if message[:1] == b"\1" else -1)
        return False

    def on_subscription(self, prefix: bytes, change: int) -> None:
        """Handle a subscription (``change`` is 1) or its end (-1). The full state is then published again."""
        from frogzmq.fabric.wire.published import TOPICS

        for topic in TOPICS:
            if topic.encode().startswith(prefix):
                self._subscribers[topic] += change
                self._rows.pop(topic, None)
                if change > 0 and topic in ("machine", "event"):
                    self._next_report_at = 0.0
                    self._reporter.last_event_at.clear()
                if change > 0 and topic == "curves":
                    self._next_report_at = self._next_curves_at = 0.0
        self._driver.records_digests = self._subscribers["contribution"] > 0
        self.deadline = self._next_state_poll_at = 0.0

    def run(self, now: float) -> None:
        topics = {topic for topic, count in self._subscribers.items() if count > 0}
        op_topics = topics & {"op", "contribution"}
        if op_topics:
            self._publish_ops(now)
        else:
            self._published_parts = None
        report_topics = topics & {"machine", "event", "curves"}
        if report_topics and now >= self._next_report_at - OPS_POLL_INTERVAL_S:
            if self._next_report_at:
                self._next_report_at = max(
                    self._next_report_at + REPORT_INTERVAL_S, now + STATE_POLL_INTERVAL_S
                )
            else:
                self._next_report_at = now + REPORT_INTERVAL_S
            curves = "curves" in topics and now >= self._next_curves_at
            if curves:
                self._next_curves_at = now + CURVES_INTERVAL_S - STATE_POLL_INTERVAL_S
            self._reporter.request_reports(now, curves=curves)
        if topics - op_topics - report_topics and now >= self._next_state_poll_at:
            self._next_state_poll_at = now + STATE_POLL_INTERVAL_S
            self._publish_state(self._read_state())
        if op_topics and self._driver.core.groups:
            self.deadline = now + OPS_POLL_INTERVAL_S
        elif topics:
            self.deadline = now + STATE_POLL_INTERVAL_S
        else:
            self.deadline = math.inf
            self._rows.clear()

    def _send(self, topic: str, at: float, fields: dict[str, Any]) -> None:
        if self._subscribers[topic] <= 0:
            return
        self._sequence_numbers[topic] += 1
        body = json.dumps(
            {"n": self._sequence_numbers[topic], "at": at, **fields}, separators=(",", ":")
        ).encode()
        for socket in (self._local, self._transport.listener.pub):
            if socket is not None:
                self._transport.sockets.publish(socket, topic.encode(), body)

    def publish_report(self, peer: str, name: str, update: MachineUpdate) -> None:
        for entry in update.events:
            self._send("event", entry.at, entry.model_dump() | {"peer": peer, "machine": name})
        source = {"peer": peer, "name": name, "local": peer == self._driver.core.id}
        self._send("machine", time.time(), source | {"report": update.report.model_dump()})
        if update.curves is not None:
            curves = [curve.model_dump() for curve in update.curves]
            self._send("curves", time.time(), {"peer": peer, "curves": curves})

    def _publish_ops(self, now: float) -> None:
        previous = self._published_parts
        current = {}
        budget = MAX_EVENTS_PER_POLL
        wall_offset = time.time() - now
        for gid, group in self._driver.core.groups.items():
            for op in [*(op for _, op in group.recent), *group.ops.values()]:
                published = current[gid, op.seq] = (previous or {}).get((gid, op.seq), set())
                for part, topic, offset_s, fields in _op_events(group, op, published):
                    if budget > 0:
                        budget -= 1
                        published.add(part)
                        if previous is not None:  # The first poll skips events from before the subscription.
                            event = {"group": group.gid_hex, "op": op.seq, **fields}
                            self._send(topic, wall_offset + op.opened_at + offset_s, event)
        self._published_parts = current

    def _publish_state(self, state: dict[str, Any]) -> None:
        at = time.time()
        for topic, rows in _rows_by_topic(state).items():
            previous = self._rows.get(topic, {})
            self._rows[topic] = rows
            for key, row in rows.items():
                if previous.get(key) != row:
                    self._send(topic, at, row)
            for key in previous.keys() - rows.keys():
                final_row = previous[key] | _FINAL_FIELDS[topic]
                if final_row != previous[key]:
                    self._send(topic, at, final_row)
        self._send("counters", at, _counters(state))


def _op_events(group: Group, op: Op, published: set[int]) -> Iterator[tuple[int, str, float, dict[str, Any]]]:
    """Yield the unpublished events of an operation.

    Each is (part index or -1 for completion, topic, seconds since the operation began, fields).
    """
    plan = op.plan
    if plan is None or -1 in published:
        return
    observed_at = {rank: at for ranks, _, at in op.observed for rank in ranks}
    for part in plan.parts:
        if part.index in published or not all(rank in observed_at for rank in part.ranks):
            continue
        chunks = [
            op.chunk_digests.get((part.index, span)) for span in range(len(plan.part_spans[part.index]))
        ]
        digests = [digest for digest in chunks if digest is not None]
        if NO_DIGEST in digests:
            continue  # The transfer began before the subscription.
        if part.host == op.my_host and not digests and not op.complete:
            continue  # The local part is still being hashed.
        has_hash = plan.is_replicated or part.index in op.local_plan.hashed_spans
        held = op.hashes.held_for(part.index, op.my_host) if has_hash else None
        if has_hash and (held is None or part.index in op.hashes.unverified):
            continue
        offset_s = max(observed_at[rank] for rank in part.ranks)
        fields: dict[str, Any] = {
            "ranks": list(part.ranks),
            "peer": group.hosts[part.host].peer,
            "local": part.host == op.my_host,
            "after_s": offset_s,
            "chunks": len(digests),
            "digests": [digest.hex() for digest in digests[:64]],
            "hash": held.hash.hex() if held else "",
        }
        yield part.index, "contribution", offset_s, fields
    if op.done_at:
        duration_s = op.done_at - op.opened_at
        descriptor = plan.descriptor
        yield (
            -1,
            "op",
            duration_s,
            {"what": descriptor.describe(), "bytes": descriptor.nbytes, "time_s": duration_s},
        )


def _pick(row: dict[str, Any], *names: str) -> dict[str, Any]:
    return {name: row.get(name) or "" for name in names}


def _rows_by_topic(state: dict[str, Any]) -> dict[str, dict[Hashable, dict[str, Any]]]:
    """Split the peer's status into rows, by topic and key.

    ``swarm`` is the gossip protocol's list of the cluster's machines. ``parties`` are a job's participants.
    """
    members = state["swarm"].get("members", ())
    peers = [row for row in state["peers"] if row["peer"]]
    return {
        "group": {row["gid"]: _group_row(row) for row in [*state["past_groups"], *state["groups"]]},
        "peer": {row["peer"]: _pick(row, "peer", "name", "state", "endpoint", "reason") for row in peers},
        "member": {row["peer"]: _pick(row, "peer", "name", "state", "reason") for row in members},
        "job": {
            (row["job"], row["machine"]): {
                "job": row["job"],
                "machine": row["machine"],
                "participants": [
                    {name: participant[name] for name in ("pid", "ranks", "state")}
                    for participant in row["parties"]
                ],
            }
            for row in state["jobs"]
        },
    }


def _group_row(row: dict[str, Any]) -> dict[str, Any]:
    # ``mail`` holds the counts of point-to-point messages. Rows of past groups do not have it.
    messages = row.get("mail") or {"sent": 0, "received": 0, "waits": 0}
    return {
        "group": row["gid"],
        "size": row["size"],
        **_pick(row, "name", "job", "error"),
        "state": row.get("state", "over"),
        "machines": row["hosts"],
        "ops_done": row["ops_done"],
        "ops_in_flight": row.get("ops_in_flight", 0),
        "messages": messages["sent"] + messages["received"],
        "messages_waiting": messages["waits"],
    }


def _counters(state: dict[str, Any]) -> dict[str, Any]:
    linked = [row for row in state["peers"] if row["state"] in ("up", "slow")]
    fields = ("rtt_s", "heard_s_ago", "sent_bytes_per_s", "received_bytes_per_s")
    return {
        **{name: state[name] for name in ("uptime_s", "process", "counters", "arena", "traffic")},
        "peers": {row["peer"]: {name: row[name] for name in fields} for row in linked},
        "processes": len(state["processes"]),
        "members": state["swarm"].get("living", 0),
    }
