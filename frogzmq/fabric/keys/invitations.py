"""Reusable invitations, with which machines enroll unattended.

An invitation is a secret and the time at which it expires. Both are the seed of a key pair, so the time
cannot be changed. Two machines use that key pair at both ends of a connection, whose handshake then proves to
each that the other has the invitation.
"""

from __future__ import annotations

import secrets
import struct
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from frogzmq.base.files import decode, explain_os_errors, write_atomic
from frogzmq.base.platform import files
from frogzmq.base.platform.shell import quote
from frogzmq.errors import ConfigError
from frogzmq.fabric.keys.keys import KeyPair, decode_word, derive_key_pair, encode_word

INVITATION_PREFIX = "frogenroll-"
CREATE_ADVICE = (
    "Copy the other machines' invitation, or create one for all of them with "
    "`frogzmq invite --reusable --output FILE`."
)
_VERSION = 1
_SECRET_BYTES = 24
_BODY = struct.Struct(f"<BQ{_SECRET_BYTES}s")  # version, expiry, secret
_MAX_FILE_BYTES = 1024


class Invitation(NamedTuple):
    """A decoded invitation. ``expires_at`` is a Unix time, which each machine checks with its own clock."""

    expires_at: int
    secret: bytes

    def __repr__(self) -> str:
        """Omit the secret, so that it cannot end up in logs."""
        return f"Invitation(expires_at={self.expires_at})"

    @property
    def has_expired(self) -> bool:
        return time.time() >= self.expires_at

    @property
    def expiry_text(self) -> str:
        return time.strftime("%Y-%m-%d %H:%M", time.localtime(self.expires_at))

    def key_pair(self) -> KeyPair:
        return derive_key_pair(_BODY.pack(_VERSION, *self), "frogzmq 2026 v1 reusable invitation")

    def encode(self) -> str:
        return encode_word(INVITATION_PREFIX, _BODY.pack(_VERSION, *self))


def make_invitation(expires_at: float) -> Invitation:
    return Invitation(int(expires_at), secrets.token_bytes(_SECRET_BYTES))


def parse_invitation(text: str, source: str) -> Invitation:
    """Decode an invitation. A ``ConfigError`` names ``source``, and never quotes the text."""
    body = decode_word(INVITATION_PREFIX, text)
    if len(body) != _BODY.size or body[0] != _VERSION:
        raise ConfigError(
            f"{source} does not hold a complete reusable invitation, which is one word that starts with "
            f"{INVITATION_PREFIX!r}. {CREATE_ADVICE}"
        )
    return Invitation(*_BODY.unpack(body)[1:])


def write_invitation(path: Path, invitation: Invitation) -> None:
    """Write a private file. Raise ``ConfigError`` if that would replace anything but an invitation."""
    with suppress(OSError), open(path, "rb") as file:
        start = file.read(_MAX_FILE_BYTES).strip()
        if start and not start.startswith(INVITATION_PREFIX.encode()):
            raise ConfigError(f"{path} exists and is not an invitation. Delete it, or choose another file.")
    write_atomic(path, invitation.encode() + "\n", "invitation", private=True)


def read_invitation(path: Path) -> Invitation:
    """Read a file that may be a read-only link and belong to root, as a mounted Kubernetes Secret does.

    Raises:
        ConfigError: If the file is unreadable or invalid, or if other users can write it.
    """
    with explain_os_errors(f"Cannot read an invitation from {path}", path, CREATE_ADVICE):
        if files.others_can_write(path):
            raise ConfigError(
                f"Other users can write the invitation in {path}. Replace it with "
                f"`frogzmq invite --reusable --output {quote(path)}`."
            )
        with open(path, "rb") as file:
            text = decode(file.read(_MAX_FILE_BYTES), lenient=True)
    return parse_invitation(text, str(path))
