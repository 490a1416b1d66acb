"""How this machine reaches others over SSH. ``frogzmq add`` records this, and it is never gossiped."""

from __future__ import annotations

from pathlib import Path
from typing import Literal

from frogzmq.base.platform import files
from frogzmq.base.stored import StoredFormat
from frogzmq.errors import ConfigError
from frogzmq.fabric.keys.keys import peer_id_of
from frogzmq.fabric.ssh.destination import Destination


class Login(Destination):
    """One machine's file in the state directory's ``logins/``."""

    format: Literal[1] = 1
    key: str
    python: str
    is_tested: bool = False  # whether a test job has finished there
    tunnel: str = ""  # HOST:PORT of its peer as its sshd sees it, if no other route has formed

    def save(self, state: Path) -> None:
        """Store the login. It replaces that of a machine that used to be at the same destination."""
        for other in read_logins(state).values():
            if other == self:
                return
            if other.key != self.key and other.place == self.place:
                files.remove(other._path(state))
        files.make_private_dir(state / "logins")
        _LOGIN.write(self._path(state), self)

    def _path(self, state: Path) -> Path:
        return state / "logins" / f"{peer_id_of(self.key)}.json"


_LOGIN = StoredFormat(Login, "SSH login", indent=1)


def read_logins(state: Path) -> dict[str, Login]:
    """Return the logins by the machines' public keys."""
    logins = filter(None, map(_LOGIN.read, sorted(state.glob("logins/*.json"))))
    return {login.key: login for login in logins}


def set_tunnel(state: Path, key: str, tunnel: str) -> None:
    """Change a login's ``tunnel``. A running peer follows within a second."""
    read_logins(state)[key].model_copy(update={"tunnel": tunnel}).save(state)


def find_login(state: Path, wanted: Destination) -> Login | None:
    """Return the login that a destination stands for. The destination's options take precedence."""
    found = [
        login
        for login in read_logins(state).values()
        if login.target == wanted.target
        and wanted.port in (None, login.port)
        and wanted.jump in (None, login.jump)
    ]
    found = [login for login in found if login.place == wanted.place] or found
    if len(found) > 1:
        raise ConfigError(f"{wanted.target} stands for several machines: {'; '.join(map(str, found))}.")
    return found[0].model_copy(update=wanted.model_dump(exclude_none=True)) if found else None
