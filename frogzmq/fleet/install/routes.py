"""Makes sure that this machine's peer reaches an added machine, through an SSH tunnel if necessary."""

from __future__ import annotations

import platform
import socket
import time
from itertools import permutations
from pathlib import Path

from frogzmq.errors import PeerUnreachable
from frogzmq.fabric.config import state_dir
from frogzmq.fabric.core.connections.contact import host_of
from frogzmq.fabric.ssh.logins import read_logins, set_tunnel
from frogzmq.fabric.ssh.tunnel import Tunnel
from frogzmq.fabric.wire.launch import WorkerStatus
from frogzmq.fleet.install.rollout import Participant, for_all
from frogzmq.fleet.remote.launcher.cluster import Survey
from frogzmq.fleet.remote.launcher.connect import open_cluster
from frogzmq.fleet.remote.launcher.relaying import relay_warning
from frogzmq.fleet.remote.launcher.tunnels import POLL_INTERVAL_S, open_tunnels, wait_for_link

ROUTE_TIMEOUT_S = 20.0


def use_address(directory: Path, endpoint: str, machine: Participant) -> None:
    """Check that the address of ``--address`` accepts connections, and then end the machine's tunnel."""
    address = host_of(endpoint), int(endpoint.rpartition(":")[2])
    try:
        socket.create_connection(address, ROUTE_TIMEOUT_S).close()
    except OSError as error:
        raise PeerUnreachable(
            f"Cannot connect to {endpoint}: {error.strerror or error}. Check that it is mapped to the port "
            "of the machine's peer, or leave out --address."
        ) from None
    state = state_dir(directory)
    set_tunnel(state, machine.key, "")
    Tunnel(directory, read_logins(state)[machine.key]).close()  # at once, so that its link does not count


def connect(directory: Path, machines: list[Participant]) -> None:
    """Wait for the links to the machines. Those that get none, or have needed a tunnel before, get one."""
    deadline = time.monotonic() + ROUTE_TIMEOUT_S
    logins = read_logins(state_dir(directory))
    for_all(machines, lambda machine: machine.notify("Looking for a route to its peer."))
    tunneled = [
        machine
        for machine in machines
        if not machine.error
        and (logins[machine.key].tunnel or not wait_for_link(directory, machine.key, deadline))
    ]
    for machine in tunneled:
        for_all([machine], lambda machine: _open_tunnel(directory, machine))


def _open_tunnel(directory: Path, machine: Participant) -> None:
    port = machine.listener.rpartition(":")[2]
    problem = f"Its worker is installed, but its TCP port {port} cannot be reached"
    remedy = "Open that port, or name one that is mapped to it with --address HOST:PORT."
    if platform.system() == "Windows":
        raise PeerUnreachable(f"{problem}, and an SSH tunnel needs Linux, macOS or WSL. {remedy}")
    state = state_dir(directory)
    previous = read_logins(state)[machine.key]
    set_tunnel(state, machine.key, machine.listener)
    tunnel = Tunnel(directory, previous)
    if previous.tunnel not in ("", machine.listener):
        tunnel.close()
    open_tunnels([tunnel], machine.report)
    if not tunnel.pid():
        raise PeerUnreachable(f"{problem}, and the login for an SSH tunnel has failed. {remedy}")
    if not wait_for_link(directory, machine.key, time.monotonic() + ROUTE_TIMEOUT_S):
        set_tunnel(state, machine.key, "")
        raise PeerUnreachable(
            f"{problem}, even through SSH. Its sshd probably forbids that (AllowTcpForwarding). {remedy}"
        )
    machine.result += (
        f"\nIts TCP port {port} could not be reached, so this machine's peer keeps an SSH tunnel to it."
    )


def check_relaying(directory: Path) -> str:
    """Return the ``relay_warning`` for all workers, once they have tried to reach each other."""
    deadline = time.monotonic() + ROUTE_TIMEOUT_S
    with open_cluster(directory) as cluster:
        while True:
            answers = Survey(cluster, cluster.machines).of_connected()
            links = {
                machine.peer: answer.direct_links
                for machine, answer in answers.items()
                if isinstance(answer, WorkerStatus)
            }
            is_settled = all(second in links[first] for first, second in permutations(links, 2))
            if is_settled or time.monotonic() >= deadline:
                return relay_warning(answers, cluster.machines, cluster.calls.me.peer)
            time.sleep(POLL_INTERVAL_S)
