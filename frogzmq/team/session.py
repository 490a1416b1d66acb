"""A member's tie to its team: heartbeats in a thread of their own, and groups that end when they should."""

from __future__ import annotations

import logging
import os
import secrets
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

from frogzmq.client.client import Client
from frogzmq.client.connection import PendingReply
from frogzmq.client.group import GroupHandle
from frogzmq.client.script import describe_difference, main_script_digest
from frogzmq.errors import FrogError, GroupBroken, PeerUnreachable, RankLost
from frogzmq.team.membership import BEAT_S, Mate, TeamMembership
from frogzmq.wire import local
from frogzmq.wire.messages import GroupOptions, Heartbeat, JoinGroup, Member

logger = logging.getLogger("frogzmq")

FORMING_S = 30.0  # all members have just agreed on the group: only their peers have yet to
LOOK_S = 0.1


def outlive(error: Exception) -> bool:
    """Whether an error only says that somebody has gone. Then its traceback is dropped: with the handle that
    raised it, that makes a circle which would keep whole states and gradients until the next collection."""
    loss = type(error) in (RankLost, PeerUnreachable, GroupBroken)
    if loss:
        error.__traceback__ = None
    return loss


class TeamSession:
    """``membership`` is used with ``changed`` held, which is notified of every heartbeat.

    Where the machine's peer dies, another is started. Steps have a connection of their own to it, so that
    the thread that waits for one reads its result itself.
    """

    def __init__(self, job: str, setup: str, rules: Callable[..., TeamMembership], timeout_s: float) -> None:
        self.job = job
        self.timeout_s = timeout_s
        self.changed = threading.Condition()
        self.failure: Exception | None = None  # why no heartbeat leaves any more
        self.uplink = 0.0
        self._closed = False
        self._watched: dict[GroupHandle, Callable[[], str]] = {}
        self._reported_scripts: set[tuple[str, str]] = set()  # (peer, digest)
        self._arrived = PendingReply()
        self._connect()
        self._said = Heartbeat(
            id=secrets.token_hex(8), pid=os.getpid(), setup=setup, script=main_script_digest()
        )
        self._say_at = 0.0
        self.id = self._said.id
        me = Mate(self.control.welcome.who, self._said)
        self.membership = rules(me, now=time.monotonic())
        self._thread: threading.Thread | None = None

    def _connect(self) -> None:
        self.control = Client()
        self.steps = Client()
        self.control.jobs.on_heartbeat = self._heard
        self.control.jobs.on_note = self.tell
        self.control.say(
            local.JobJoin(
                job=self.job, slots=1, place=-1, low=1, high=1, last_call_s=0.0, timeout_s=0.0, member=True
            )
        )

    def start(self, on_heartbeats: Callable[[], None]) -> None:
        """Begin to speak. ``on_heartbeats`` is called with ``changed`` held, and must not wait."""
        self._thread = threading.Thread(
            target=self._run, args=[on_heartbeats], name="frogzmq-team", daemon=True
        )
        self._thread.start()

    def close(self, clean: bool, reason: str) -> None:
        """The first reason counts: a thread that is at a step meets an error for it, and closes again."""
        if self._closed:
            return
        self.announce()
        self._closed = True
        self.steps.close(clean, reason)
        self.control.close(clean, reason)
        self.failure = self.failure or GroupBroken(reason)
        if self._thread is not None and self._thread is not threading.current_thread():
            self._thread.join(FORMING_S)

    def tell(self, text: str) -> None:
        """A line for the user."""
        logger.warning("%s: %s", self.job, text)

    # ------------------------------------------------------------------------- heartbeats
    def update(self, **changes: Any) -> None:
        """Change what the next heartbeat says."""
        with self.changed:
            self.membership.update(**changes)

    def announce(self, **changes: Any) -> None:
        """Send a heartbeat now, if it says something new or is due."""
        with self.changed:
            self.membership.update(**changes)
            now = time.monotonic()
            if self.membership.me.beat != self._said or now >= self._say_at:
                self.membership.update(serial=self._said.serial + 1)
                self._said = self.membership.me.beat
                self._say_at = now + BEAT_S
                self.control.say(local.SendHeartbeat(beat=self._said))

    def _heard(self, heard: local.HeartbeatReceived) -> None:
        if heard.beat.id == self.id:
            self.uplink = heard.who.uplink
            return
        with self.changed:
            if heard.beat.id not in self.membership.others:
                self._say_at = 0.0  # a newcomer is answered at once
                self._compare_scripts(heard)
            self.membership.heard(Mate(heard.who, heard.beat), time.monotonic())
            self.changed.notify_all()
        self._arrived.resolve()

    def _compare_scripts(self, heard: local.HeartbeatReceived) -> None:
        """Warn about a member with a different script, once for each machine and version."""
        version = heard.who.peer, heard.beat.script
        text = describe_difference(self._said.script, [(heard.who.name, heard.beat.script)])
        if text and version not in self._reported_scripts:
            self._reported_scripts.add(version)
            self.tell(text)

    def _run(self, on_heartbeats: Callable[[], None]) -> None:
        try:
            while not self._closed and not self.control.departed:
                self._arrived = PendingReply()
                self._look(on_heartbeats)
                self.control.connection.wait_for(self._arrived, time.monotonic() + LOOK_S)
                lost = self.control.connection.lost or self.steps.connection.lost
                if lost and not (self._closed or self.control.departed or self.steps.departed):
                    self._reconnect(lost)
        except Exception as error:  # the training thread raises it
            self.failure = error
            self.steps.close(False, str(error))

    def _look(self, on_heartbeats: Callable[[], None]) -> None:
        with self.changed:
            now = time.monotonic()
            self.membership.tick(now)
            if now >= self._say_at:
                self.announce()
            on_heartbeats()
            news, self.membership.news = self.membership.news, []
            self._watched = {group: broken for group, broken in self._watched.items() if not group.left}
            verdicts = [(group, broken()) for group, broken in self._watched.items()]
        for text in news:
            self.tell(text)
        for group, why in verdicts:
            if why:
                group.leave(True, why)  # in good order: what this member has given may still be needed

    def _reconnect(self, lost: FrogError) -> None:
        self.tell(f"Lost the connection to this machine's peer. Continuing with a new one. Cause: {lost}")
        for client in (self.steps, self.control):
            client.close(False, str(lost))
        self._connect()
        with self.changed:
            self.membership.me = Mate(self.control.welcome.who, self.membership.me.beat)

    # ----------------------------------------------------------------------------- groups
    def join(
        self, client: Client, gid: str, name: str, mates: Sequence[Mate], broken: Callable[[], str]
    ) -> GroupHandle:
        """Form a group, which is left as soon as ``broken`` gives a reason (called with ``changed`` held)."""
        rates = [mate.beat.uplink if len(mates) > 2 else 0.0 for mate in mates]  # two have nothing to plan
        thinnest = min(filter(None, rates), default=0.0)  # what is not measured yet is not relied on
        members = [
            Member(
                rank=rank,
                pid=beat.pid,
                host=who.name,
                who=who.model_copy(update={"uplink": rate or thinnest}),
            )
            for rank, ((who, beat), rate) in enumerate(zip(mates, rates, strict=True))
        ]
        rank = [mate.beat.id for mate in mates].index(self.id)
        if mates[rank].who.instance != client.welcome.who.instance:
            raise PeerUnreachable("This machine's peer was restarted while the team was forming a group.")
        request = JoinGroup(
            gid=gid,
            job=self.job,
            name=name,
            rank=rank,
            size=len(mates),
            members=members,
            timeout_s=FORMING_S,
            options=GroupOptions(),
        )
        group = client.offer(request)
        group.blocks_training = client is self.steps
        with self.changed:
            self._watched[group] = broken
        client.join(request, group).timeout_s = self.timeout_s
        return group
