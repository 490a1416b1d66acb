"""The form in which a chunk travels to an AES port. These functions may be called from any thread.

numpy and cryptography are imported on first use, so a peer that never transfers chunks does not load them.
cryptography releases the GIL from version 50 on. With older ones, only one thread encrypts at a time.
"""

from __future__ import annotations

import secrets
import threading
from functools import cached_property
from typing import TYPE_CHECKING, Any, NamedTuple

from frogzmq.errors import WireError
from frogzmq.fabric.wire.frames import CHUNK_HEADER_BYTES, KEY_BYTES, KEY_ID_BYTES, SEALED_PREFIX

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

NONCE_BYTES = 12
NONCE = bytes(NONCE_BYTES)  # A constant nonce is safe because each chunk key encrypts only one payload.
TAG_BYTES = 16  # size of the authentication tag that AES-GCM appends


class AesChunk(NamedTuple):
    """A chunk that is ready to be sent to an AES port."""

    head: bytes  # the encoded ``ChunkHeader``
    payload: Any
    key: bytes = b""  # It decrypts the payload, and is empty if that is plaintext.


class LinkKey:
    """The secret with which one process seals the headers of its chunks for one receiver.

    ``text`` is its form in ``Welcome.link_key``.
    """

    def __init__(self, text: str) -> None:
        self.text = text
        self.id = bytes.fromhex(text)[:KEY_ID_BYTES]

    @classmethod
    def random(cls) -> LinkKey:
        return cls(secrets.token_hex(KEY_ID_BYTES + KEY_BYTES))

    @cached_property
    def _cipher(self) -> AESGCM:
        return _cipher(bytes.fromhex(self.text)[KEY_ID_BYTES:])

    def seal(self, number: int, chunk: AesChunk) -> bytes:
        """Return a chunk's first frame (see ``SealedHeader``). ``number`` must never be reused."""
        sealed = self._cipher.encrypt(number.to_bytes(NONCE_BYTES, "little"), chunk.head + chunk.key, None)
        return SEALED_PREFIX.pack(self.id, number) + sealed

    def open(self, number: int, frame: bytes, payload: Any) -> AesChunk:
        """Reverse ``seal``. Raises ``WireError`` if the frame was modified. The payload is not verified."""
        from cryptography.exceptions import InvalidTag

        try:
            fields = self._cipher.decrypt(
                number.to_bytes(NONCE_BYTES, "little"), frame[SEALED_PREFIX.size :], None
            )
        except InvalidTag:
            raise WireError("The header of a chunk was modified in transit.") from None
        if len(fields) - CHUNK_HEADER_BYTES not in (0, KEY_BYTES):
            raise WireError(f"A sealed header of {len(fields)} bytes is invalid.")
        return AesChunk(fields[:CHUNK_HEADER_BYTES], payload, fields[CHUNK_HEADER_BYTES:])


class Encryption:
    """The encryption of one payload with a new key. It runs once, however many receivers need the result."""

    def __init__(self) -> None:
        self._key = secrets.token_bytes(KEY_BYTES)
        self._lock = threading.Lock()
        self._ciphertext: memoryview | None = None

    def run(self, head: bytes, payload: Any) -> AesChunk:
        with self._lock:
            if self._ciphertext is None:
                self._ciphertext = encrypt_chunk(payload, self._key)
        return AesChunk(head, self._ciphertext, self._key)


def _cipher(key: bytes) -> AESGCM:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    return AESGCM(key)


def encrypt_chunk(payload: Any, key: bytes) -> memoryview:
    """Encrypt ``payload`` with ``key``, which must never be reused."""
    import numpy as np

    cipher = _cipher(key)
    out = np.empty(len(payload) + TAG_BYTES, np.uint8).data  # A zeroed buffer would take 50% longer.
    if hasattr(cipher, "encrypt_into"):  # cryptography 47 and later, which saves a copy
        cipher.encrypt_into(NONCE, payload, None, out)
    else:
        out[:] = cipher.encrypt(NONCE, payload, None)
    return out


def decrypt_chunk(payload: Any, key: bytes) -> memoryview:
    """Decrypt the output of ``encrypt_chunk``. Raises ``WireError`` if the payload was modified."""
    import numpy as np
    from cryptography.exceptions import InvalidTag

    if len(payload) < TAG_BYTES:
        raise WireError(f"An encrypted chunk of {len(payload)} bytes is too short to be valid.")
    cipher = _cipher(key)
    out = np.empty(len(payload) - TAG_BYTES, np.uint8).data
    try:
        if hasattr(cipher, "decrypt_into"):
            cipher.decrypt_into(NONCE, payload, None, out)
        else:
            out[:] = cipher.decrypt(NONCE, payload, None)
    except InvalidTag:
        raise WireError("An encrypted chunk was modified in transit.") from None
    return out
