"""Generate ``docs/development/protocol.md`` from the models, layouts and limits in ``frogzmq.fabric.wire``.

``python tools/generate/wiredoc.py`` writes the file. ``--check`` only checks that it is up to date.
"""

from __future__ import annotations

import argparse
import ast
import dataclasses
import inspect
import struct
import sys
import types
import typing
from collections.abc import Iterator
from enum import Enum
from pathlib import Path
from typing import Any

from msgspec import Struct
from pydantic import BaseModel
from pydantic.fields import FieldInfo

from frogzmq.fabric.wire import blocks, frames, limits, local, messages
from frogzmq.fabric.wire.frames import CHUNK_KIND, ChunkHeader
from frogzmq.fabric.wire.messages import stopping
from frogzmq.fabric.wire.messages.base import Identity, Packed
from frogzmq.fabric.wire.messages.collectives import OpDigests
from frogzmq.fabric.wire.messages.groups import GroupOptions, GroupTerms, Loss, Member
from frogzmq.fabric.wire.messages.heartbeats import Heartbeat, HeartbeatPart
from frogzmq.fabric.wire.messages.jobs import Participant, RoundParticipant
from frogzmq.fabric.wire.messages.key_value import KeyValueCall, KeyValueOutcome
from frogzmq.fabric.wire.messages.monitoring import MetricUpdate
from frogzmq.fabric.wire.messages.pairing import HostRecord
from frogzmq.fabric.wire.messages.store import Holding

TARGET = Path(__file__).resolve().parents[2] / "docs" / "development" / "protocol.md"
CODES = {"B": "u8", "H": "u16", "I": "u32", "Q": "u64"}
INTRO = f"""# Wire protocol, version {messages.PROTOCOL}

This page is generated from `frogzmq/fabric/wire/` by `python tools/generate/wiredoc.py`. Edit the source
instead.

frogzmq has two protocols, which share one version number. The [peer-to-peer protocol](#peer-to-peer) runs
over ZeroMQ between machines. The [rank-to-peer protocol](#rank-to-peer) runs over a local socket
within one machine. These rules apply to both:

- Structs are little-endian and have no padding, and JSON is UTF-8.
- In JSON, every field is required unless it has a default, numbers must be finite, and bytes are base64.
- Unknown JSON fields are rejected. The exceptions are `LocalHello` and `LocalWelcome`, so that a different
  protocol version is reported as a version mismatch.
- A receiver checks sizes against the [limits](#limits) before it parses a message or allocates memory.
- Input that is not exactly one valid message raises a `WireError`, which is attributed to the sender.
- Messages are identified by their kind number, which precedes the name in each heading below. Names are not
  sent, and kind numbers are never reused.

The following fields have the same meaning in all messages, unless a message says otherwise:

| Field | Description |
|---|---|
| `gid` | ID of a process group. |
| `seq` | Number of an operation in its group, starting at 1. |
| `job` | Name of a job. |
| `round` | ID of a rendezvous round. |
| `who` | The [`Identity`](#object-identity) of a peer. |
| `code`, `text` | Name of an error class in `frogzmq.errors`, and a human-readable message. |
| `nonce`, `req` | A number that the requester chooses and the reply echoes. |
| `handle` | The number by which a rank refers to a group on its local connection. |
| `seg`, `off` | A location in the arena: segment number and byte offset. |
| `ready` | Number of bytes, counted from the start, that can already be read. |
"""
PEER = """## Peer to peer

Frame 1 of every message starts with a four-byte prefix that is the same in all protocol versions:

| Byte | Description |
|---|---|
| 0, 1 | The magic bytes `FZ` |
| 2 | Protocol version |
| 3 | Kind |

A receiver that finds a different version ignores the rest and raises `VersionMismatch`, which names both
versions. A **control message** is one frame: the prefix, followed by one JSON object. A **chunk** is two
frames, or one if it is small.
"""
RANK = """## Rank to peer

On Linux, `peer.sock` in the runtime directory is a Unix `SOCK_SEQPACKET` socket. In the portable
implementation (macOS and Windows), it is a private JSON file with the `port`, `pid` and `secret` of a TCP
listener on 127.0.0.1. Each datagram is then preceded by its length as a 32-bit integer, after this handshake:

1. The client sends a greeting (32 random bytes and its pid as a 32-bit integer) and `MAC(1, greeting)`.
2. The peer sends a challenge (32 random bytes) and `MAC(2, greeting + challenge)`.
3. The client sends `MAC(3, greeting + challenge)`.

`MAC(n, data)` is HMAC-SHA256 of the text `frogzmq local socket n`, a space and `data`. The key is the text of
the secret.

Every datagram has a kind. Ranks send kinds below 64, and the peer sends kinds from 64 to 143. A rank's
first datagram is `LocalHello`, which carries the protocol version. The peer replies with `LocalWelcome` or
`Error`.

In **JSON kinds**, byte 0 is the kind, and byte 1 is 1 if more fragments follow and 0 otherwise. The rest of
the datagram is a fragment of one JSON object. No other JSON message may be sent between the fragments of one
message, but packed datagrams may.

A datagram of a **packed kind** is one MessagePack array, so its byte 0 is at least 144. The array holds the
kind, and then the fields in the order of their table. The `flags` field is a combination of these bits:

| Flag | Value | Used in | Description |
|---|---|---|---|
| `INLINE` | 1 | all kinds with `flags` | `payload` holds the data, and any `ready` field equals its size. |
| `NODATA` | 2 | `Post`, `Result` | The rank contributes or receives no data. |
| `FINAL` | 4 | `Result`, `MessageArrived` | The data is complete. Always set with `INLINE` or `NODATA`. |
| `REUSE` | 16 | `Post` | A broadcast may use sparse chunks. A receiver's data is then its old output. |
"""


def docs_of(source: str) -> dict[str, str]:
    """Map each documented assignment in ``source`` (``name`` or ``Class.name``) to its text, on one line.

    An assignment is documented by a trailing ``#: text`` comment or by a string literal that follows it.
    """
    docs: dict[str, str] = {}
    lines = source.splitlines()

    def walk(body: list[ast.stmt], prefix: str) -> None:
        for statement, next_statement in zip(body, [*body[1:], None], strict=True):
            if isinstance(statement, ast.ClassDef):
                walk(statement.body, f"{statement.name}.")
            target = statement.targets[0] if isinstance(statement, ast.Assign) else None
            target = statement.target if isinstance(statement, ast.AnnAssign) else target
            if isinstance(target, ast.Name):
                text = lines[statement.end_lineno - 1].partition("  #: ")[2]
                if isinstance(next_statement, ast.Expr) and isinstance(next_statement.value, ast.Constant):
                    text = str(next_statement.value.value)
                if text:
                    docs[prefix + target.id] = " ".join(text.split())

    walk(ast.parse(source).body, "")
    return docs


DOCS: dict[str, str] = {}
for _path in [
    *Path(messages.__file__).parent.glob("*.py"),
    *(Path(module.__file__) for module in (frames, limits)),
]:
    DOCS |= docs_of(_path.read_text("utf-8"))


def table(*rows: tuple[str, ...]) -> Iterator[str]:
    """Yield the lines of a Markdown table. The first row is the header."""
    yield "| " + " | ".join(rows[0]) + " |"
    yield "|" + "---|" * len(rows[0])
    for row in rows[1:]:
        yield "| " + " | ".join(cell.replace("|", "\\|").replace("``", "`") for cell in row) + " |"
    yield ""


def type_text(annotation: Any, metadata: list[Any]) -> str:
    """Describe a field's type and its constraints."""
    annotation = getattr(annotation, "__supertype__", annotation)  # unwrap a NewType
    origin = typing.get_origin(annotation)
    args = typing.get_args(annotation)
    if origin is typing.Annotated:
        constraints = [
            constraint
            for item in args[1:]
            for constraint in (item.metadata if isinstance(item, FieldInfo) else [item])
        ]
        return type_text(args[0], constraints)
    bounds = ", ".join(text for item in metadata for text in bound_texts(item))
    bounds = f" ({bounds})" if bounds else ""
    if annotation is memoryview:
        return "bytes"
    if origin is list or args[1:] == (...,):
        return f"list{bounds} of {type_text(args[0], [])}"
    if origin in (tuple, typing.Union, types.UnionType):
        parts = [type_text(arg, []) for arg in args]
        return f"[{', '.join(parts)}]" if origin is tuple else " or ".join(parts)
    if origin is dict:
        return "object"
    if origin is typing.Literal or issubclass(annotation, Enum):
        return "one of " + ", ".join(
            f"`{value}`" for value in args or [member.value for member in annotation]
        )
    is_object = issubclass(annotation, BaseModel) or dataclasses.is_dataclass(annotation)
    return (f"`{annotation.__name__}`" if is_object else annotation.__name__) + bounds


def bound_texts(item: Any) -> Iterator[str]:
    """Describe the constraints in one item of a field's metadata."""
    if pattern := getattr(item, "pattern", None):
        yield f"`{pattern}`"
    formats = {
        "ge": ">= {}",
        "le": "<= {}",
        "lt": "< {}",
        "min_length": "at least {}",
        "max_length": "at most {}",
    }
    for name, text in formats.items():
        value = getattr(item, name, None)
        if isinstance(value, int) and value > 65535 and value & (value - 1) == 0:
            yield text.format(f"2**{value.bit_length() - 1}")
        elif value == (1 << 63) - 1:
            yield text.format("2**63 - 1")
        elif value is not None:
            yield text.format(value)


def fields_of(model: Any) -> dict[str, FieldInfo]:
    if issubclass(model, BaseModel):
        return dict(model.model_fields)
    hints = typing.get_type_hints(model, include_extras=True)
    if issubclass(model, Struct):
        return {name: FieldInfo.from_annotation(hints[name]) for name in model.__struct_fields__}
    return {
        name: FieldInfo.from_annotated_attribute(hints[name], value) for name, value in vars(model()).items()
    }


def model_rows(model: type) -> Iterator[str]:
    """Yield the table of the fields of a model or a data class."""
    if not fields_of(model):
        yield "No fields.\n"
        return
    rows: list[tuple[str, ...]] = [("Field", "Type", "Description")]
    for name, info in fields_of(model).items():
        doc = next((DOCS[key] for cls in model.__mro__ if (key := f"{cls.__name__}.{name}") in DOCS), "")
        value = {} if dataclasses.is_dataclass(info.default) else getattr(info.default, "value", info.default)
        default = "" if info.is_required() else f", default `{value!r}`"
        rows.append((f"`{name}`", type_text(info.annotation, info.metadata) + default, doc))
    yield from table(*rows)


def struct_rows(fields: list[tuple[str, str]], owner: str) -> Iterator[str]:
    """Yield the table of a packed struct. ``owner`` is the name of the class that documents its fields."""
    rows: list[tuple[str, ...]] = [("Offset", "Field", "Type", "Description")]
    offset = 0
    for name, code in fields:
        kind = CODES.get(code, f"{code[:-1]} bytes")
        rows.append((str(offset), f"`{name}`", kind, DOCS.get(f"{owner}.{name}", "")))
        offset += struct.calcsize("<" + code)
    yield from table(*rows)


def section(title: str, documented: object) -> Iterator[str]:
    """Yield a heading and the docstring of a class or function."""
    yield f"### {title}\n"
    yield inspect.cleandoc(documented.__doc__ or "").replace("``", "`") + "\n"


def peer_part() -> Iterator[str]:
    """Yield the section on the peer-to-peer protocol."""
    yield PEER
    for control in frames.CONTROL:
        yield from section(f"{control.KIND} {control.__name__}", control)
        yield from model_rows(control)
    yield from section(f"{CHUNK_KIND} Chunk", ChunkHeader)
    yield (
        f"Frame 1 is the {frames.CHUNK_HEADER_BYTES}-byte header below, and frame 2 is the payload.\n"
        f"A payload of up to {limits.SINGLE_FRAME_BYTES} bytes may instead follow the header in frame 1.\n\n"
        "If `width` is 0, the payload is `size` uncompressed bytes. If it is 255, the chunk is\n"
        "[sparse](#sparse-chunk). Otherwise the payload consists of\n"
        "little-endian elements of `width` bytes and is compressed. They are split into one plane for\n"
        "each of their 2, 4 or 8 bytes, least significant first. The payload holds the stored length of\n"
        "each plane (u32), followed by the planes. A plane of length 0 has only zeros, and one that has\n"
        "its full length is uncompressed. A shorter one is a single\n"
        "Zstandard frame (RFC 8878) that includes its content size.\n"
    )
    yield from struct_rows(list(frames.CHUNK_LAYOUT), "ChunkHeader")
    yield from section("Sparse chunk", blocks.SparseChunk)
    yield from section(f"{frames.RELAY_KIND} Relayed data", frames.RelayHeader)
    yield from model_rows(frames.RelayHeader)
    yield from section("Chunk on the bulk port", frames.SealedHeader)
    yield from struct_rows(list(frames.SEALED_LAYOUT), frames.SealedHeader.__name__)
    shared_objects = (
        Identity,
        Member,
        GroupOptions,
        GroupTerms,
        OpDigests,
        Participant,
        KeyValueCall,
        KeyValueOutcome,
        RoundParticipant,
        MetricUpdate,
        stopping.MembersQuery,
        stopping.MembersAnswer,
        stopping.StoppingMember,
        stopping.MemberStop,
        stopping.MemberLeftNotice,
        stopping.WorkerStop,
        HostRecord,
        Holding,
        Heartbeat,
        *typing.get_args(HeartbeatPart),
        Loss,
    )
    for shared in shared_objects:
        yield from section(f"Object {shared.__name__}", shared)
        yield from model_rows(shared)


def rank_part() -> Iterator[str]:
    """Yield the section on the rank-to-peer protocol, ordered by kind number."""
    yield RANK
    for kind, cls in sorted(local.DATAGRAMS.items()):
        encoding = "packed" if issubclass(cls, Packed) else "JSON"
        yield from section(f"{kind} {cls.__name__} ({encoding})", cls)
        yield from model_rows(cls)


def limits_part() -> Iterator[str]:
    """Yield the table of limits."""
    yield "## Limits\n\nSizes are in bytes and lengths are in characters.\n"
    names = [name for name in vars(limits) if name.isupper()]
    rows = [(f"`{name}`", f"{getattr(limits, name):,}", DOCS[name]) for name in names]
    yield from table(("Limit", "Value", "Description"), *rows)


def document() -> str:
    """Return the complete protocol reference as Markdown."""
    lines = [INTRO, *peer_part(), *rank_part(), *limits_part()]
    return "\n".join(lines).rstrip() + "\n"


def write_or_check(target: Path, text: str) -> None:
    """Write a generated document. With ``--check`` on the command line, only check that it is up to date."""
    parser = argparse.ArgumentParser(description=f"Generate {target.name} from the source code.")
    parser.add_argument("--check", action="store_true", help="Only check that the file is up to date.")
    if not parser.parse_args().check:
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_text(text)
    elif not target.exists() or target.read_text() != text:
        sys.exit(f"{target.name} is out of date. Run `python {sys.argv[0]}` to regenerate it.")


if __name__ == "__main__":
    write_or_check(TARGET, document())
