"""How this machine reaches others over SSH. Only ``frogzmq add`` writes this, and it is never gossiped."""

from __future__ import annotations

from pathlib import Path
from typing import Literal

from pydantic import BaseModel

from frogzmq.config import as_settings
from frogzmq.files import read_json, write_atomic
from frogzmq.keys.keys import peer_id_of
from frogzmq.platform import files

_DESCRIPTION = "SSH login"


class Login(BaseModel):
    """One machine's file in the state directory's ``logins/``."""

    format: Literal[1] = 1
    key: str
    target: str  # the destination for ssh
    python: str
    is_tested: bool = False  # whether a test job has finished there

    def save(self, state: Path) -> None:
        """Store the login. It replaces that of a machine that used to be at the same destination."""
        for other in read_logins(state).values():
            if other == self:
                return
            if other.target == self.target:
                files.remove(other._path(state))
        files.make_private_dir(state / "logins")
        write_atomic(self._path(state), self.model_dump_json(indent=1), _DESCRIPTION, private=True)

    def _path(self, state: Path) -> Path:
        return state / "logins" / f"{peer_id_of(self.key)}.json"


def read_logins(state: Path) -> dict[str, Login]:
    """Return the logins by the machines' public keys."""
    paths = sorted(state.glob("logins/*.json"))
    logins = [as_settings(str(path), read_json(path, _DESCRIPTION), Login) for path in paths]
    return {login.key: login for login in logins}
