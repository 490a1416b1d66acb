"""Authenticated encryption between two machines' keys, independent of the connection that carries it.

The two key pairs agree on a secret with X25519. Each message is encrypted with ChaCha20-Poly1305 under a key
that BLAKE3 derives from that secret, the direction and a random salt.
"""

from __future__ import annotations

import secrets
import struct
from collections.abc import Iterable
from typing import Any, TypeVar

from blake3 import blake3
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

from frogzmq.base.stored import StoredFormat, UnreadableFile
from frogzmq.errors import ConfigError, IntegrityError, WireError
from frogzmq.fabric.keys.keys import KeyPair, format_key, is_key, peer_id_of
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.launch import JobSpec, SealedInstruction, StopInstruction

InstructionT = TypeVar("InstructionT", JobSpec, StopInstruction)

SALT_BYTES = 24
# Queues and job records contain sealed instructions, which can be migrated only when they are opened.
_FORMATS: dict[type, StoredFormat[Any]] = {
    JobSpec: StoredFormat(JobSpec, "instruction to launch", remedy="Launch the job again."),
    StopInstruction: StoredFormat(StopInstruction, "instruction to stop", remedy="Stop the job again."),
}
_KEY_BYTES = 32
_NONCE = bytes(12)  # every key is used once


def seal(keys: KeyPair, recipient: str, context: bytes, plaintext: bytes) -> bytes:
    """Encrypt a message for the owner of ``recipient``. It can be opened only with the same ``context``."""
    salt = secrets.token_bytes(SALT_BYTES)
    return salt + _cipher(keys, recipient, keys.public + recipient, salt).encrypt(_NONCE, plaintext, context)


def unseal(keys: KeyPair, sender: str, context: bytes, sealed: bytes) -> bytes:
    """Decrypt a message. Raises ``IntegrityError`` unless the owner of ``sender`` sealed it for ``keys``."""
    cipher = _cipher(keys, sender, sender + keys.public, sealed[:SALT_BYTES])
    try:
        return cipher.decrypt(_NONCE, sealed[SALT_BYTES:], context)
    except InvalidTag:
        raise IntegrityError(
            f"A message that claims to come from {peer_id_of(sender)} could not be authenticated."
        ) from None


def seal_instruction(
    keys: KeyPair, recipients: Iterable[str], instruction: JobSpec | StopInstruction
) -> SealedInstruction:
    """Encrypt an instruction once, with a grant for each of the public keys in ``recipients``.

    Raises:
        ConfigError: The instruction is too large.
    """
    key = secrets.token_bytes(_KEY_BYTES)
    ciphertext = ChaCha20Poly1305(key).encrypt(_NONCE, instruction.model_dump_json().encode(), None)
    if len(ciphertext) > limits.INSTRUCTION_BYTES:
        raise ConfigError(
            f"The job's arguments and environment variables take {len(ciphertext)} bytes, but the limit is "
            f"{limits.INSTRUCTION_BYTES}. Put the long values into a file in the working directory."
        )
    grant = key + blake3(ciphertext).digest()
    grants = {peer_id_of(recipient): seal(keys, recipient, b"order", grant) for recipient in recipients}
    return SealedInstruction(sender=keys.public, ciphertext=ciphertext, grants=grants)


def open_instruction(keys: KeyPair, sealed: SealedInstruction, kind: type[InstructionT]) -> InstructionT:
    """Decrypt an instruction. If this returns, the owner of ``sealed.sender`` wrote it for this machine.

    Raises:
        WireError: The instruction is not for this machine, is not authentic, or is not of this ``kind``.
    """
    sealed_grant = sealed.grants.get(peer_id_of(keys.public))
    if sealed_grant is None:
        raise IntegrityError("The instruction is not addressed to this machine.")
    grant = unseal(keys, sealed.sender, b"order", sealed_grant)
    # Every recipient knows the key, so only the digest shows that none of them has changed the text.
    if grant[_KEY_BYTES:] != blake3(sealed.ciphertext).digest():
        raise IntegrityError("The instruction was modified after it was sealed.")
    try:
        plaintext = ChaCha20Poly1305(grant[:_KEY_BYTES]).decrypt(_NONCE, sealed.ciphertext, None)
    except InvalidTag:
        raise IntegrityError("The instruction cannot be decrypted.") from None
    try:
        instruction = _FORMATS[kind].parse(plaintext, "The message")
    except UnreadableFile as error:
        raise WireError(str(error)) from None
    assert isinstance(instruction, kind)
    return instruction


def _cipher(keys: KeyPair, other: str, direction: str, salt: bytes) -> ChaCha20Poly1305:
    try:
        if not is_key(other):
            raise ValueError
        secret = X25519PrivateKey.from_private_bytes(_raw(keys.secret))
        shared = secret.exchange(X25519PublicKey.from_public_bytes(_raw(other)))
    except (ValueError, struct.error):
        raise IntegrityError("A message names an invalid public key.") from None
    material = shared + direction.encode() + salt
    return ChaCha20Poly1305(blake3(material, derive_key_context="frogzmq 2026 v1 sealed message").digest())


def _raw(key: str) -> bytes:
    return bytes.fromhex(format_key(key))
