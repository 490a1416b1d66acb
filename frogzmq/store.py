"""Shares files, directories and state dicts between machines, by digest. Only state dicts need torch."""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from frogzmq.errors import ConfigError
from frogzmq.fabric.client.downloads import download, resolve_digest, use_content
from frogzmq.fabric.client.store import StoreClient
from frogzmq.fabric.store import states
from frogzmq.fabric.store.checkout import read_state
from frogzmq.fabric.store.disk import Store, match_prefix
from frogzmq.fabric.store.importing import add_path
from frogzmq.fabric.wire.content import ChunkRef, ContentManifest
from frogzmq.fabric.wire.team import Position

__all__ = ["get", "put"]

DEFAULT_NAME_CHARS = 16  # of the digest, for a destination that the caller has not named


def put(
    content: str | os.PathLike[str] | Mapping[Any, Any],
    *,
    name: str = "",
    pin: bool = False,
    copy: bool = False,
    progress: Callable[[int, int], None] | None = None,
) -> str:
    """Share a file, a directory or a state dict with the other machines, and return its digest.

    Files are shared in place, so they must stay unchanged until the others have fetched them. A state dict is
    copied into the store. This machine's peer is started if necessary, and keeps running after the script
    exits. Every paired machine can fetch the content. Credentials in a directory are left out, and logged.

    Args:
        content: The path of a file or directory, or a state dict. A state dict may contain tensors on any
            device, NumPy arrays, numbers, strings, and lists, tuples and dicts of these.
        name: The name that `frogzmq store list` shows on this machine. Defaults to the path.
        pin: Never evict the content from this machine's store.
        copy: Copy files into the store, so that the originals may change.
        progress: Called with the number of bytes done and the total.

    Returns:
        The digest, as 64 hexadecimal digits. Equal content has the same digest on every machine.

    Raises:
        ConfigError: If a file cannot be read, a value is of an unsupported type, or a limit is exceeded.
        StoreFull: If the content does not fit in the store.

    Example:
        ```python
        weights = frogzmq.store.put(model.state_dict())
        dataset = frogzmq.store.put("data/")
        ```
    """
    if not isinstance(content, str | os.PathLike | Mapping):
        hint = " Pass its state_dict()." if hasattr(content, "state_dict") else ""  # type: ignore[unreachable]
        raise ConfigError(f"put() takes a path or a state dict, but got a {type(content).__name__}.{hint}")
    with Store.of_peer() as store:
        if isinstance(content, Mapping):
            manifest = _put_state(store, content, name, pin, progress)
        else:
            manifest = add_path(store, os.fspath(content), copy=copy, name=name, pin=pin, progress=progress)
    with StoreClient(persistent=True) as client:
        client.refresh(manifest.digest)
    return manifest.digest


def get(
    digest: str,
    dest: str | os.PathLike[str] | None = None,
    *,
    force: bool = False,
    timeout: float = 60.0,
    progress: Callable[[int, int], None] | None = None,
) -> Any:
    """Fetch a file, a directory or a state dict from all machines that have it.

    Only the chunks that this machine lacks are transferred. If `dest` is an unchanged result of an earlier
    call, it is returned at once. Several processes may ask for the same `dest` at the same time.

    Args:
        digest: What `put` or `frogzmq store add` returned, or a unique prefix of it.
        dest: The file or directory to create. A state dict is written as safetensors. Without `dest`, a state
            dict is loaded into memory, and a file or directory is written to the working directory, named
            after the first 16 digits of its digest.
        force: Allow `dest` to exist. Files of the same name are replaced, and other files stay.
        timeout: Seconds to wait while no data arrives.
        progress: Called with the number of bytes fetched and the total.

    Returns:
        The state dict with its tensors on the CPU, or else the `Path` that was written.

    Raises:
        ConfigError: If the digest is malformed or ambiguous, or if `dest` exists or cannot be written.
        ContentNotFound: If no reachable machine has the content.
        DeadlineExceeded: If the transfer stalls. Calling `get` again resumes it.
        StoreFull: If the content does not fit in the store or at `dest`.

    Example:
        ```python
        model.load_state_dict(frogzmq.store.get(weights))
        data_dir = frogzmq.store.get(dataset, "data/")
        ```
    """
    if not isinstance(digest, str):
        raise ConfigError(f"get() takes a digest as a string, but got a {type(digest).__name__}.")
    if not isinstance(timeout, int | float) or not 0 < timeout < math.inf:
        raise ConfigError(f"timeout: {timeout!r} is not allowed. It must be a positive number of seconds.")
    match_prefix(digest, ())  # refuse a malformed digest before a peer is started
    with StoreClient() as client, Store.of_peer() as store:
        digest = resolve_digest(client, store, digest, timeout)

        def fetch() -> None:
            client.fetch(digest, progress=progress, stall_timeout_s=timeout)

        def load(manifest: ContentManifest) -> Any:
            return _load_state(store, manifest) if manifest.kind == "state" else None

        if dest is None and (state := use_content(store, digest, fetch, load)) is not None:
            return state
        path = Path(digest[:DEFAULT_NAME_CHARS] if dest is None else dest).expanduser().absolute()
        target = os.path.join(path, "") if os.fspath(dest or "").endswith(("/", os.sep)) else path
        download(client, store, digest, target, merge=force, progress=progress, stall_timeout_s=timeout)
        return path


def _put_state(
    store: Store, state: Mapping[Any, Any], name: str, pin: bool, progress: Callable[[int, int], None] | None
) -> ContentManifest:
    from frogzmq.team.state.content import Content

    snapshot = Content(Position(), state)
    manifest, metadata = states.to_content(snapshot.manifest)
    total = sum(ref.size for ref in manifest.chunks)
    done = 0
    with store.writing(manifest, copy=True):
        for ref in manifest.chunks:
            store.ensure_owned(ref, metadata.get(ref.digest) or snapshot.chunks[ref.digest].data)
            done += ref.size
            if progress is not None:
                progress(done, total)
        store.commit(manifest, name=name, pin=pin)
    return manifest


def _load_state(store: Store, manifest: ContentManifest) -> Any:
    import numpy as np

    from frogzmq.team.state.content import Assembly

    assembly = Assembly([read_state(store, manifest)])
    for digest, targets in list(assembly.missing.items()):
        data = store.require_chunk(manifest, ChunkRef(digest, len(targets[0])))
        assembly.put(digest, np.frombuffer(data, np.uint8))
    return assembly.contents()[0].value
