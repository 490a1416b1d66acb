"""Keeps W&B on this machine, and reads the runs that it has written offline."""

from __future__ import annotations

import json
import os
import struct
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

FILE_HEADER_BYTES = 7
BLOCK_BYTES = 32768
CHUNK_HEADER = struct.Struct("<IHB")  # the checksum, the length and the kind, as in LevelDB's log
FINAL_KINDS = (1, 4)


@pytest.fixture
def offline_wandb(tmp_path, monkeypatch):
    """Set W&B offline and without a login. Its URLs lead to a local server that rejects all requests."""
    with HTTPServer(("127.0.0.1", 0), BaseHTTPRequestHandler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        for name in list(os.environ):
            if name.startswith("WANDB_"):
                monkeypatch.delenv(name)
        variables = {
            "WANDB_MODE": "offline",
            "WANDB_ERROR_REPORTING": "false",
            "WANDB_BASE_URL": url,
            "WANDB_X_STATS_COREWEAVE_METADATA_BASE_URL": url,
            "WANDB_X_DISABLE_STATS": "true",
            "WANDB_X_DISABLE_META": "true",
        }
        for name in ("NETRC", "WANDB_CONFIG_DIR", "WANDB_CACHE_DIR", "WANDB_DATA_DIR"):
            variables[name] = str(tmp_path / name.lower())
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        yield
        server.shutdown()


def _records(path):
    from wandb.proto.wandb_internal_pb2 import Record

    data, offset, record = path.read_bytes(), FILE_HEADER_BYTES, b""
    while offset + CHUNK_HEADER.size <= len(data):
        _, length, kind = CHUNK_HEADER.unpack_from(data, offset)
        offset += CHUNK_HEADER.size + length
        record += data[offset - length : offset]
        if kind in FINAL_KINDS:
            yield Record.FromString(record)
            record = b""
        if (padding := -offset % BLOCK_BYTES) < CHUNK_HEADER.size:
            offset += padding


def sessions(directory, key):
    """Return the run's ID and the values of ``key`` for each ``wandb.init()`` that logged some, in order."""
    found = []
    for path in directory.glob("wandb/offline-run-*/*.wandb"):
        records = list(_records(path))
        run = next(record.run for record in records if record.HasField("run"))
        items = [item for record in records for item in record.history.item]
        values = [json.loads(item.value_json) for item in items if key in (item.key, *item.nested_key)]
        if values:
            found.append((run.start_time.ToNanoseconds(), run.run_id, values))
    return [(run_id, values) for _, run_id, values in sorted(found)]
