"""Restores the SSH tunnels that a command needs. Unlike the peer, a command can ask for a password."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from functools import partial
from pathlib import Path

from frogzmq.base.platform import terminal
from frogzmq.errors import FrogError
from frogzmq.fabric.client.machines import read_machines
from frogzmq.fabric.config import environment, state_dir
from frogzmq.fabric.ssh.logins import read_logins
from frogzmq.fabric.ssh.tunnel import Tunnel
from frogzmq.fabric.wire.reports import printable
from frogzmq.fleet.remote.concurrency import in_background

LINK_TIMEOUT_S = 6.0
POLL_INTERVAL_S = 0.25


def restore_tunnels(directory: Path, keys: Collection[str], report: Callable[[str], None]) -> None:
    """Open the closed tunnels to the machines with these keys, and wait for their peers."""
    logins = [login for key, login in read_logins(state_dir(directory)).items() if key in keys]
    tunnels = [Tunnel(directory, login) for login in logins if login.tunnel]
    open_tunnels(tunnels, report)
    deadline = time.monotonic() + LINK_TIMEOUT_S
    for tunnel in tunnels:
        if tunnel.pid() and not wait_for_link(directory, tunnel.login.key, deadline):
            report(
                f"No peer answers through the SSH tunnel to {tunnel.login.target}. If that machine has "
                f"rebooted, run `frogzmq add {tunnel.login}`."
            )


def open_tunnels(tunnels: list[Tunnel], report: Callable[[str], None]) -> None:
    """Log in where necessary, and report the failures. Only a refused login is repeated with prompts."""
    closed = [tunnel for tunnel in tunnels if not tunnel.pid()]
    can_prompt = terminal.can_prompt() or "SSH_ASKPASS" in environment()
    attempts = {
        tunnel: in_background(partial(tunnel.open, may_prompt=False))
        for tunnel in closed
        if not (tunnel.is_refused and can_prompt)
    }
    for tunnel in closed:  # one at a time, so that the questions of ssh do not mix
        error = attempts[tunnel].exception() if tunnel in attempts else None
        try:
            if tunnel.is_refused and can_prompt:
                report(f"Logging in to {tunnel.login.target} to open its SSH tunnel.")
                tunnel.open(may_prompt=True)
            elif error:
                raise error
        except FrogError as failure:
            remedy = f"Check that `ssh {tunnel.login}` works"
            if tunnel.is_refused and not can_prompt:
                remedy += ". If it asks a question, run frogzmq in a terminal"
            elif not tunnel.is_refused:
                remedy += ". If the machine is gone, remove it with `frogzmq forget`"
            cause = printable(str(failure)).rstrip(".")
            report(f"Cannot open the SSH tunnel to {tunnel.login.target}: {cause}. {remedy}.")


def wait_for_link(directory: Path, key: str, deadline: float) -> bool:
    """Return whether the peer with this key has answered by the ``deadline``."""
    while True:
        for machine in read_machines(directory)[0]:
            if machine.key == key and (machine.status.has_open_link or machine.mismatch):
                return True
        if time.monotonic() >= deadline:
            return False
        time.sleep(POLL_INTERVAL_S)
