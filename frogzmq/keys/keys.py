"""This machine's key pair, which is also its identity, and tokens by which another joins.

The pair (CURVE) lies in ``keys/peer.key``: two lines of Z85 text. The peer id is a hash of the public key.

A token is what one person pastes to another so that two machines know each other. It holds the inviter's
public key, a secret of 16 bytes and a few addresses. The secret is the seed of a key pair whose public half
the inviter lets in once: so the secret itself never travels, what was recorded on the way cannot be played
again, and a stranger with a wrong one does not get past the handshake. How long a token is good is judged by
the inviter's clock alone.
"""

from __future__ import annotations

import base64
import ipaddress
import os
import re
import secrets
import stat
import struct
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from blake3 import blake3

from frogzmq.errors import ConfigError
from frogzmq.files import decode, make_private, reason
from frogzmq.types import PeerId

KEY_FILE = Path("keys") / "peer.key"
_Z85 = frozenset("0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ.-:+=^!/*?&<>()[]{}@%$#")
_HEADER = "# frogzmq peer key: keep it secret; a copy on a second machine makes two peers of one identity"
MAX_ENDPOINTS = 6
PREFIX = "frog-"
_VERSION = 1
_SECRET_BYTES = 16
_CHECK_BYTES = 3
_PORT = struct.Struct("<H")
_TEXT = re.compile(r"tcp://(\[?)([^\[\]\s]+)\]?:(\d+)")


class KeyPair(NamedTuple):
    """CURVE keys as Z85 text of 40 characters each."""

    public: str
    secret: str

    def __repr__(self) -> str:
        """Never the secret: it would end up in logs."""
        return f"KeyPair(public={self.public!r})"


def peer_id_of(public: str) -> PeerId:
    """The peer id that belongs to a public key: 16 hex characters of a domain-separated BLAKE3."""
    return PeerId(blake3(public.encode(), derive_key_context="frogzmq 2026 v1 peer id").hexdigest()[:16])


def is_key(text: str) -> bool:
    return len(text) == 40 and _Z85.issuperset(text)


def show_key(key: str) -> str:
    """A public key for people: 64 hex digits, which no shell and no file format trips over."""
    from zmq.utils import z85

    return str(z85.decode(key).hex())


def read_key(text: str) -> str:
    """The Z85 text of a public key that people write as 64 hex digits, or as Z85. ``ConfigError`` if not."""
    from zmq.utils import z85

    if is_key(text):
        return text
    try:
        raw = bytes.fromhex(text)
    except ValueError:
        raw = b""
    if len(raw) != 32:
        raise ConfigError(
            f"{text[:80]!r} is not a public key, which has 64 hex digits; `frogzmq keygen` prints that of "
            "the machine where it is called"
        )
    return str(z85.encode(raw).decode())


def load_or_create(directory: Path) -> KeyPair:
    """The key pair below ``directory``; two who start at once make one. ``ConfigError``: not private."""
    path = directory / KEY_FILE
    if not path.exists():
        _create(path)
    return load(path)


def load(path: Path) -> KeyPair:
    data = read_private(path, "this machine's key", most=1024)
    try:
        lines = [line.strip() for line in decode(data).splitlines()]
    except ValueError:
        lines = []
    keys = [line for line in lines if line and not line.startswith("# ")]
    if len(keys) != 2 or not all(is_key(key) for key in keys):
        raise ConfigError(
            f"{path}: not a key file (two lines of 40 characters, public and secret); "
            "remove it to get a new key, and with it a new identity"
        )
    return KeyPair(*keys)


def _create(path: Path) -> None:
    import zmq  # only where a pair is made: whoever reads one does without

    if not zmq.has("curve"):
        raise ConfigError("this libzmq has no CURVE, so it cannot encrypt: install pyzmq's own wheel")
    try:
        make_private(path.parent)
        check_private(path.parent, "directory", 0o700)
        public, secret = (key.decode() for key in zmq.curve_keypair())
        fd, aside = tempfile.mkstemp(dir=path.parent, prefix=".peer.key.")  # mode 0600
        try:
            with open(fd, "w", encoding="ascii") as file:
                file.write(f"{_HEADER}\n{public}\n{secret}\n")
                file.flush()
                os.fsync(fd)
            with suppress(FileExistsError):
                os.link(aside, path)  # unlike a rename, never replaces the key of who was faster
        finally:
            os.unlink(aside)
    except OSError as error:
        raise ConfigError(f"{path}: cannot make this machine's key: {reason(error, path)}") from None


def read_private(path: Path, what: str, most: int) -> bytes:
    """The first bytes of a file; ``ConfigError`` where there is none, or others may get at it."""
    try:
        fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC)
    except OSError as error:
        raise ConfigError(f"{path}: cannot read {what}: {error.strerror}") from None
    with open(fd, "rb") as file:
        check_private(path.parent, "directory", 0o700)
        check_private(path, "file", 0o600, os.fstat(fd))
        return file.read(most)


def check_private(path: Path, kind: str, mode: int, status: os.stat_result | None = None) -> None:
    """``ConfigError`` where somebody else owns or may read a file or directory with secrets."""
    try:
        status = path.stat() if status is None else status
    except OSError as error:
        raise ConfigError(f"{path}: cannot read this machine's key: {error.strerror}") from None
    if status.st_uid != os.geteuid():
        raise ConfigError(f"{path}: this {kind} belongs to user {status.st_uid}, not to us ({os.geteuid()})")
    if stat.S_IMODE(status.st_mode) & 0o077:
        raise ConfigError(
            f"{path}: others can get at this {kind} (mode {stat.S_IMODE(status.st_mode):o}), so they may "
            f"know the key; remove the key to get a new one, or chmod {mode:o} if you are sure"
        )


class Token(NamedTuple):
    """What a token says. ``key``: the inviter's (Z85); ``endpoints``: where it may be dialled."""

    key: str
    secret: bytes
    endpoints: tuple[str, ...]

    def __repr__(self) -> str:
        """Never the secret: it would end up in logs."""
        return f"Token(key={self.key!r}, endpoints={self.endpoints!r})"

    def pair(self) -> KeyPair:
        import zmq
        from zmq.utils import z85

        seed = blake3(self.secret, derive_key_context="frogzmq 2026 v1 invitation").digest()
        secret = z85.encode(seed)
        return KeyPair(zmq.curve_public(secret).decode(), secret.decode())


def make_token(key: str, endpoints: list[str]) -> Token:
    return Token(key, secrets.token_bytes(_SECRET_BYTES), tuple(endpoints[:MAX_ENDPOINTS]))


def write_token(token: Token) -> str:
    """The text to hand on: ``frog-`` and 75 to 120 letters, digits, ``-`` and ``_``."""
    from zmq.utils import z85

    body = bytes((_VERSION,)) + z85.decode(token.key) + token.secret
    body += b"".join(_pack(endpoint) for endpoint in token.endpoints)
    return PREFIX + base64.urlsafe_b64encode(body + _check(body)).decode().rstrip("=")


def read_token(text: str) -> Token:
    """Understand a pasted token; ``ConfigError`` where it is not one, or not all of it."""
    from zmq.utils import z85

    # People copy it with quotes around it or the command before it; mail and chat programs break long lines.
    before, found, data = "".join(text.split()).partition(PREFIX)
    data = data.rstrip("'\"`>.,")
    try:
        raw = base64.b64decode(data + "=" * (-len(data) % 4), altchars=b"-_", validate=True)
    except ValueError:
        raw = b""
    body = raw[:-_CHECK_BYTES]
    check = raw[-_CHECK_BYTES:]
    begins = found and before.strip("'\"`<") in ("", "frogzmqjoin")
    if not begins or len(body) < 33 + _SECRET_BYTES or check != _check(body):
        raise ConfigError(
            f"this is not a whole token, which begins with {PREFIX!r}: "
            "copy it once more from what `frogzmq invite` printed"
        )
    if body[0] != _VERSION:
        raise ConfigError("this token was made by another release of frogzmq: install one release everywhere")
    key = z85.encode(body[1:33]).decode()
    rest = body[33:]
    return Token(key, rest[:_SECRET_BYTES], _unpack(rest[_SECRET_BYTES:]))


def _check(body: bytes) -> bytes:
    return blake3(body).digest(_CHECK_BYTES)


def _pack(endpoint: str) -> bytes:
    """Length of the host (4 and 16: an address, else 32 + letters of a name), host, port."""
    match = _TEXT.fullmatch(endpoint)
    assert match is not None, endpoint
    host = match[2]
    port = _PORT.pack(int(match[3]))
    try:
        packed = ipaddress.ip_address(host).packed
        return bytes((len(packed),)) + packed + port
    except ValueError:
        name = host.encode("ascii")[:200]
        return bytes((32 + len(name),)) + name + port


def _unpack(data: bytes) -> tuple[str, ...]:
    found = []
    while data:
        size = data[0] if data[0] < 32 else data[0] - 32
        host = data[1 : 1 + size]
        port = data[1 + size : 3 + size]
        if len(port) != 2 or (data[0] < 32 and size not in (4, 16)):
            raise ConfigError("this token has an address that cannot be read: ask for a new one")
        text = host.decode("ascii", "replace") if data[0] >= 32 else str(ipaddress.ip_address(host))
        text = f"[{text}]" if size == 16 and data[0] < 32 else text
        found.append(f"tcp://{text}:{_PORT.unpack(port)[0]}")
        data = data[3 + size :]
    return tuple(found)
