"""The socket on which a peer publishes what happens on its machine (``wire.published``).

The publisher hooks into nothing: while somebody subscribes, it looks at the core's state now and then and
tells what has changed. So operations cost the same with and without subscribers, and where there are
thousands a second, most are only counted.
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

from frogzmq.daemon.transport.sockets import readable
from frogzmq.daemon.watch.subscriber import PUB_SOCKET, pub_address
from frogzmq.types import GroupId

if TYPE_CHECKING:
    from frogzmq.core.collectives.group import Group
    from frogzmq.core.collectives.op import Op
    from frogzmq.daemon.transport.transport import PeerNetwork
    from frogzmq.daemon.watch.reporter import Reporter
    from frogzmq.wire.reports import MachineNews

log = logging.getLogger("frogzmq.peer")

STATE_S = 0.5  # how often it is looked for changes. An idle loop is half a second late for it.
OPS_S = 0.05  # ... and for operations: a group keeps its last eight.
ASK_S = 1.0  # ... and machines are asked for their reports
MAX_TOLD = 500  # operations and contributions told at one look; the rest is told by the next ones
QUEUE = 2000  # messages that wait for one reader; it loses what comes after them
_GONE: dict[str, dict[str, Any]] = {
    "group": {"state": "over", "ops_in_flight": 0, "messages_waiting": 0},
    "peer": {"state": "forgotten"},
    "member": {"state": "forgotten"},
    "job": {"participants": []},
}


class Publisher:
    """A ``PeriodicTask``. ``read_state`` returns the snapshot that ``peek`` shows."""

    def __init__(
        self,
        network: PeerNetwork,
        directory: Path,
        read_state: Callable[[], dict[str, Any]],
        reporter: Reporter,
    ) -> None:
        self._reporter = reporter
        reporter.on_news = self._tell_news
        self.deadline = math.inf
        self._driver = network.driver
        self._transport = network.transport
        self._read_state = read_state
        self._state_at = self._ask_at = 0.0
        self._subscribers: Counter[str] = Counter()  # topic -> how many subscriptions it matches
        self._numbers: Counter[str] = Counter()
        self._rows: dict[str, dict[Hashable, dict[str, Any]]] = {}  # topic -> what was last told of each
        self._told: dict[tuple[GroupId, int], set[int]] | None = None
        """Operations that can still be seen -> parts that were told; -1: that it is done. None: no reader."""
        self._local = self._transport.sockets.context.socket(zmq.XPUB)
        self._local.setsockopt(zmq.SNDHWM, QUEUE)
        self._local.setsockopt(zmq.LINGER, 0)
        self._local.setsockopt(zmq.XPUB_VERBOSER, 1)
        self.bind(directory)
        self._transport.sockets.watch(self._local, self._drain)
        self._transport.listener.on_subscribed = self._subscribed

    def bind(self, directory: Path) -> None:
        """Accept subscribers in ``directory``. Subscribers that are already connected stay connected."""
        self._path = path = directory / PUB_SOCKET
        self._socket_file: os.stat_result | None = None
        self._transport.sockets.used(self._local)
        try:
            self._local.bind(pub_address(directory))
            path.chmod(0o600)
            self._socket_file = path.stat()
        except (OSError, zmq.ZMQError, TypeError) as error:  # pyzmq's TypeError: the directory is gone
            log.warning("nothing is published at %s: %s", path, error)

    def close(self) -> None:
        with suppress(OSError):  # after the directory was deleted, the file may be another peer's
            if self._socket_file is not None and os.path.samestat(self._path.stat(), self._socket_file):
                self._path.unlink()

    def _drain(self) -> bool:
        while readable(self._local):
            word = self._local.recv(zmq.NOBLOCK)
            self._subscribed(word[1:], 1 if word[:1] == b"\1" else -1)
        return False

    def _subscribed(self, prefix: bytes, change: int) -> None:
        """Somebody subscribes, or no longer. Whoever comes is told of everything that there is."""
        from frogzmq.wire.published import TOPICS

        for topic in TOPICS:
            if topic.encode().startswith(prefix):
                self._subscribers[topic] += change
                self._rows.pop(topic, None)
                if change > 0 and topic in ("machine", "event"):
                    self._ask_at = 0.0
                    self._reporter.told_upto.clear()
        self.deadline = self._state_at = 0.0
        self._driver.stirred = True  # the loop is to look at deadlines again

    def run(self, now: float) -> None:
        wanted = {topic for topic, count in self._subscribers.items() if count > 0}
        ops = wanted & {"op", "contribution"}
        if ops:
            self._tell_ops(now)
        else:
            self._told = None
        reports = wanted & {"machine", "event"}
        if reports and now >= self._ask_at - OPS_S:
            self._ask_at = max(self._ask_at + ASK_S, now + STATE_S) if self._ask_at else now + ASK_S
            self._reporter.ask(now)
        if wanted - ops - reports and now >= self._state_at:
            self._state_at = now + STATE_S
            self._tell_state(self._read_state())
        busy = bool(ops and self._driver.core.groups)
        self.deadline = now + OPS_S if busy else now + STATE_S if wanted else math.inf
        if not wanted:
            self._rows.clear()

    def _send(self, topic: str, at: float, fields: dict[str, Any]) -> None:
        if self._subscribers[topic] <= 0:
            return
        self._numbers[topic] += 1
        body = json.dumps({"n": self._numbers[topic], "at": at, **fields}, separators=(",", ":")).encode()
        for socket in (self._local, self._transport.listener.pub):
            if socket is not None:
                self._transport.sockets.publish(socket, topic.encode(), body)

    def _tell_news(self, peer: str, name: str, news: MachineNews) -> None:
        for entry in news.events:
            self._send("event", entry.at, entry.model_dump() | {"peer": peer, "machine": name})
        who = {"peer": peer, "name": name, "local": peer == self._driver.core.id}
        self._send("machine", time.time(), who | {"report": news.report.model_dump()})

    def _tell_ops(self, now: float) -> None:
        before = self._told
        fresh = {}
        left = MAX_TOLD
        wall = time.time() - now
        for gid, group in self._driver.core.groups.items():
            for op in [*(op for _, op in group.recent), *group.ops.values()]:
                told = fresh[gid, op.seq] = (before or {}).get((gid, op.seq), set())
                for part, topic, after, fields in _news(group, op, told):
                    if left > 0:
                        left -= 1
                        told.add(part)
                        if before is not None:  # else it was before somebody asked
                            about = {"group": group.hex, "op": op.seq, **fields}
                            self._send(topic, wall + op.opened_at + after, about)
        self._told = fresh

    def _tell_state(self, state: dict[str, Any]) -> None:
        at = time.time()
        for topic, rows in _rows_of(state).items():
            before = self._rows.get(topic, {})
            self._rows[topic] = rows
            for key, row in rows.items():
                if before.get(key) != row:
                    self._send(topic, at, row)
            for key in before.keys() - rows.keys():
                gone = before[key] | _GONE[topic]
                if gone != before[key]:
                    self._send(topic, at, gone)
        self._send("counters", at, _counters(state))


def _news(group: Group, op: Op, told: set[int]) -> Iterator[tuple[int, str, float, dict[str, Any]]]:
    """What is new of an operation: part (-1: it is done), topic, seconds after its beginning, fields."""
    plan = op.plan
    if plan is None or -1 in told:
        return
    seen = {rank: at for ranks, _, at in op.observed for rank in ranks}
    for part in plan.parts:
        if part.index in told or not all(rank in seen for rank in part.ranks):
            continue
        chunks = [op.have.get((part.index, span)) for span in range(len(plan.cuts[part.index]))]
        digests = [digest for digest in chunks if digest is not None]
        if part.host == op.here and not digests and not op.complete:
            continue  # it is being hashed
        after = max(seen[rank] for rank in part.ranks)
        fields: dict[str, Any] = {
            "ranks": list(part.ranks),
            "peer": group.hosts[part.host].peer,
            "local": part.host == op.here,
            "after_s": after,
            "chunks": len(digests),
            "digests": [digest.hex() for digest in digests[:64]],
        }
        yield part.index, "contribution", after, fields
    if op.done_at:
        took = op.done_at - op.opened_at
        descriptor = plan.descriptor
        yield -1, "op", took, {"what": descriptor.describe(), "bytes": descriptor.nbytes, "time_s": took}


def _pick(row: dict[str, Any], *names: str) -> dict[str, Any]:
    return {name: row.get(name) or "" for name in names}


def _rows_of(state: dict[str, Any]) -> dict[str, dict[Hashable, dict[str, Any]]]:
    members = state["swarm"].get("members", ())
    peers = [row for row in state["peers"] if row["peer"]]
    return {
        "group": {row["gid"]: _group(row) for row in [*state["past_groups"], *state["groups"]]},
        "peer": {row["peer"]: _pick(row, "peer", "name", "state", "endpoint", "reason") for row in peers},
        "member": {row["peer"]: _pick(row, "peer", "name", "state", "reason") for row in members},
        "job": {
            (row["job"], row["machine"]): {
                "job": row["job"],
                "machine": row["machine"],
                "participants": [
                    {name: one[name] for name in ("pid", "ranks", "state")} for one in row["parties"]
                ],
            }
            for row in state["jobs"]
        },
    }


def _group(row: dict[str, Any]) -> dict[str, Any]:
    messages = row.get("mail") or {"sent": 0, "received": 0, "waits": 0}  # what is kept of a past one is less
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
    shown = ("rtt_s", "heard_s_ago", "sent_bytes_per_s", "received_bytes_per_s")
    return {
        **{name: state[name] for name in ("uptime_s", "process", "counters", "arena", "traffic")},
        "peers": {row["peer"]: {name: row[name] for name in shown} for row in linked},
        "processes": len(state["processes"]),
        "members": state["swarm"].get("living", 0),
    }
