"""Finds the machines that have the same reusable invitation as this one, and authorizes them.

Every machine asks each address that it can find, so no particular one has to stay up. A background thread
rereads the invitation and looks up the addresses, because a file server or a name server can block.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from frogzmq.base.text import list_some
from frogzmq.base.types import PeerId
from frogzmq.errors import ConfigError
from frogzmq.fabric.addresses import tcp_endpoint
from frogzmq.fabric.core.connections.authorization import Grantor
from frogzmq.fabric.core.connections.contact import host_of
from frogzmq.fabric.core.connections.enrollment import Candidates
from frogzmq.fabric.core.events import AUTH_FAULTS, LinkFailure, LinkFault
from frogzmq.fabric.daemon.transport.connect import resolve_endpoint
from frogzmq.fabric.daemon.transport.enrollment_port import TIMED_OUT, EnrollmentPort
from frogzmq.fabric.daemon.transport.network import PeerNetwork
from frogzmq.fabric.keys.enrollment_directory import EnrollmentDirectory
from frogzmq.fabric.keys.invitations import Invitation, parse_invitation, read_invitation
from frogzmq.fabric.keys.keys import is_genuine
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.pairing import Enroll, Introduction

LOOKUP_INTERVAL_S = 2.0  # how often a peer rereads the invitation and looks up the addresses
ALONE_NOTICE_S = 5.0
REPORT_AFTER_FAILURES = 2  # a machine that is just exiting can fail a handshake too


@dataclass
class _Lookup:
    """What the background thread has found. ``addresses`` has the peer at each one, if that is known."""

    invitation: Invitation | None = None
    addresses: dict[str, str] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)


def _enrollment_endpoints(introduction: Introduction) -> list[str]:
    hosts = [host_of(endpoint) for endpoint in introduction.who.endpoints] or ["127.0.0.1"]
    return [tcp_endpoint(host, introduction.port) for host in hosts]


class Enrollment:
    """Carries out one ``Enroll`` request until ``close``. ``report`` is called with text for the user."""

    def __init__(
        self, network: PeerNetwork, request: Enroll, grantor: Grantor, report: Callable[[str], None]
    ) -> None:
        self._network = network
        self._driver = network.driver
        self._core = network.core
        self._request = request
        self._grantor = grantor
        self._report = report
        self._directory = None
        if request.directory:
            self._directory = EnrollmentDirectory(Path(request.directory), self._core.id)
        self._wanted_port = int(request.hosts[0].rpartition(":")[2]) if request.hosts else 0
        self._invitation: Invitation | None = None
        self._port: EnrollmentPort | None = None  # None without a valid invitation
        self._enrolled: dict[PeerId, Introduction] = {}  # oldest first
        self._candidates = Candidates()
        self._listed: dict[str, str] = {}  # by the last lookup
        self._hearsay: dict[str, str] = {}  # the addresses in the last reply
        self._lookup_at = 0.0
        self._alone_notice_at = self._driver.clock() + ALONE_NOTICE_S
        self._is_looking_up = self._is_closed = False

    def run(self, now: float) -> None:
        if self._port is not None:
            self._port.expire_requests(now)
            self._candidates.update(self._hearsay | self._listed)
            for address in self._candidates.due(now, self._is_connected):
                self._port.ask(address, now)
            if now >= self._alone_notice_at:
                self._alone_notice_at = math.inf
                self._report_if_alone()
        if now >= self._lookup_at and not self._is_looking_up:
            self._is_looking_up = True
            endpoints = _enrollment_endpoints(self._introduce()) if self._port else []
            threading.Thread(
                target=self._look_up, args=[endpoints], name="frogzmq-enroll", daemon=True
            ).start()

    def close(self) -> None:
        self._is_closed = True
        self._close_port()
        if self._directory is not None:
            self._directory.leave()

    # ---------------------------------------------------------------------------------------- lookups
    def _look_up(self, own_endpoints: list[str]) -> None:
        """Read the invitation and, given ``own_endpoints``, find addresses. Runs in a background thread."""
        request, found = self._request, _Lookup()
        try:
            if request.invitation_file:
                found.invitation = read_invitation(Path(request.invitation_file))
            else:
                found.invitation = parse_invitation(request.invitation, "FROGZMQ_INVITATION")
            if not own_endpoints:
                return
            for host in request.hosts:
                self._resolve(host, found)
            if self._directory is not None:
                found.addresses |= self._directory.exchange(own_endpoints)
        except ConfigError as error:
            found.problems.append(str(error))
        finally:
            self._network.workers.call_soon(self._on_lookup, found)

    @staticmethod
    def _resolve(host: str, found: _Lookup) -> None:
        try:
            found.addresses |= dict.fromkeys(resolve_endpoint(host), "")
        except OSError as error:
            found.problems.append(f"No machine is found through FROGZMQ_ENROLL_HOSTS yet: {error}.")

    def _on_lookup(self, found: _Lookup) -> None:
        if self._is_closed:
            self.close()  # the thread may have published the addresses again
            return
        now = self._driver.clock()
        self._is_looking_up = False
        self._lookup_at = now + LOOKUP_INTERVAL_S
        self._listed = found.addresses
        for problem in found.problems:
            self._report(problem)
        invitation = found.invitation
        if invitation != self._invitation:
            self._replace_invitation(invitation, now)
        if invitation is None:
            return
        if invitation.has_expired:
            self._close_port()
            self._report(
                f"The invitation expired on {invitation.expiry_text}. Enrolled machines stay connected, but "
                "no others can enroll."
            )
            return
        if self._port is None:
            self._port = EnrollmentPort(
                self._network.transport, invitation.key_pair(), self._introduce, self._admit, self._on_reply
            )
            self._lookup_at = now
        self._port.listen(self._wanted_port)
        self.run(now)

    def _replace_invitation(self, invitation: Invitation | None, now: float) -> None:
        if self._invitation is not None:
            self._report(
                f"The invitation in {self._request.invitation_file} was replaced or removed. Machines that "
                "enrolled with the earlier one are disconnected until they have the new one too."
            )
        self._invitation = invitation
        self._close_port()
        revoked, self._enrolled = self._enrolled, {}
        self._candidates = Candidates()
        self._driver.execute(self._core.authorize(self._grantor, {}, now, revoked))

    def _close_port(self) -> None:
        if self._port is not None:
            self._port.close()
            self._port = None

    # ---------------------------------------------------------------------------------- introductions
    def _is_connected(self, peer: str) -> bool:
        core, members = self._core, self._core.membership.members
        if peer not in self._enrolled:
            return peer == core.id
        peer = PeerId(peer)
        # Large clusters close the links that they do not need, so it suffices that gossip finds it alive.
        return core.peers.is_up_or_connecting(peer) or members.is_live(peer)

    def _introduce(self) -> Introduction:
        others = [
            (peer, endpoint)
            for peer, introduction in self._enrolled.items()
            if self._is_connected(peer)
            for endpoint in _enrollment_endpoints(introduction)
        ]
        port = self._port.port if self._port else 0
        return Introduction(who=self._core.me, port=port, others=others[: limits.ENROLLMENT_ADDRESSES])

    def _admit(self, introduction: Introduction) -> None:
        who = introduction.who
        if who.peer == self._core.id or not is_genuine(who):
            return
        self._enrolled.pop(who.peer, None)
        self._enrolled[who.peer] = introduction.model_copy(update={"others": []})
        if len(self._enrolled) > limits.HOSTS:
            gone = (peer for peer in self._enrolled if not self._is_connected(peer))
            del self._enrolled[next(gone, who.peer)]
        keys = {peer: enrolled.who.key for peer, enrolled in self._enrolled.items()}
        self._driver.execute(self._core.authorize(self._grantor, keys, self._driver.clock()))

    def _on_reply(self, address: str, reply: Introduction | LinkFailure) -> None:
        now = self._driver.clock()
        if isinstance(reply, LinkFailure):
            if self._candidates.on_failure(address, now) >= REPORT_AFTER_FAILURES:
                self._report_failure(address, reply)
            return
        self._candidates.on_answer(address, reply.who.peer, now)
        self._hearsay = {endpoint: peer for peer, endpoint in reply.others}
        self._admit(reply)
        if reply.who.peer == self._core.id and reply.who.instance != self._core.me.instance:
            self._report(
                f"The machine at {address} has this machine's key. Give each machine its own "
                "FROGZMQ_RUNTIME_DIR on a local disk."
            )
        self._driver.execute(self._core.connect(reply.who, now))

    def _report_if_alone(self) -> None:
        if not self._enrolled:
            places = [host.removeprefix("tcp://") for host in self._request.hosts]
            places += filter(None, [self._request.directory])
            self._report(
                f"No other machine has enrolled yet through {list_some(places)}. If others are running, "
                "check that all use the same directory or hosts, and that no firewall separates them."
            )

    def _report_failure(self, address: str, failure: LinkFailure) -> None:
        """Report a failure, unless a machine that has exited or has not started yet would also cause it."""
        is_named_by_user = self._listed.get(address) == ""
        if failure.fault in AUTH_FAULTS:
            self._report(
                f"The machine at {address} refused this machine's invitation, so the two do not train "
                "together. One of them has a wrong or revoked invitation. Give all machines the same one."
            )
        elif failure.fault != LinkFault.REFUSED and (is_named_by_user or failure != TIMED_OUT):
            self._report(f"Cannot enroll with the machine at {address}: {failure.reason}.")
