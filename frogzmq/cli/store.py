"""``frogzmq store``: shares files and directories between machines, and manages this machine's store."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.table import Table

from frogzmq.base.text import format_bytes
from frogzmq.cli.pairing import report_other_protocols
from frogzmq.cli.progress import ProgressBars
from frogzmq.errors import ConfigError
from frogzmq.fabric.client.downloads import LOOKUP_TIMEOUT_S, download, resolve_digest
from frogzmq.fabric.client.store import CatalogRow, StoreClient
from frogzmq.fabric.config import locate_runtime_dir
from frogzmq.fabric.runtime.directories import is_listening
from frogzmq.fabric.store.checkout import is_intact
from frogzmq.fabric.store.disk import Store, StoreEntry, match_prefix
from frogzmq.fabric.store.importing import add_path
from frogzmq.fleet.commands import EXIT_ERROR, console, new_app, print_note

app = new_app(
    "Share files, directories and models between machines, by the digest of their content.", uses_peer=True
)

SHOWN_DIGEST_CHARS = 12
NEW_PEER_WAIT_S = 3.0  # for a peer that `list --all` has started to learn what the other machines have

Digest = Annotated[
    str, typer.Argument(metavar="DIGEST", help="The content's digest, or at least its first four digits.")
]


@app.command()
def add(
    path: Annotated[Path, typer.Argument(metavar="PATH", help="The file or directory to share.")],
    copy: Annotated[
        bool, typer.Option("--copy", help="Copy the files into the store, so that the originals may change.")
    ] = False,
    pin: Annotated[bool, typer.Option("--pin", help="Never evict the content from this store.")] = False,
    label: Annotated[
        str, typer.Option(metavar="TEXT", help="A description that other machines see in 'list --all'.")
    ] = "",
) -> None:
    """Share a file or directory, and print its digest.

    The files are not copied. Symbolic links are followed, and credentials in a directory are left out. This
    machine's peer is started if necessary and keeps running, so that every paired machine can fetch them.
    """
    with Store.of_peer() as store, ProgressBars() as bars:
        progress = bars.reporter(f"Adding {path}")
        progress(0, 0)
        manifest = add_path(store, path, copy=copy, label=label, pin=pin, progress=progress, warn=bars.note)
    was_running = _peer_is_running()
    with StoreClient(persistent=True) as client:
        client.refresh()
    print(manifest.digest, flush=True)
    print_note(
        f"Added {path} ({format_bytes(manifest.size)}). To fetch it on another machine, run: "
        f"frogzmq store get {manifest.digest[:SHOWN_DIGEST_CHARS]} DEST"
    )
    if not was_running:
        print_note("Started this machine's peer to serve it. `frogzmq peer --stop` stops the peer.")


@app.command()
def get(
    digest: Digest,
    dest: Annotated[str, typer.Argument(metavar="DEST", help="The file or directory to create.")],
    force: Annotated[
        bool,
        typer.Option(
            "--force", help="Allow DEST to exist: replace files of the same name and keep the rest."
        ),
    ] = False,
    timeout: Annotated[
        float, typer.Option(min=1, max=86400, help="Seconds to wait while no data arrives.")
    ] = 60,
) -> None:
    """Fetch content from all machines that have it, and write it to DEST.

    Only missing chunks are transferred, so an interrupted command resumes when it is run again. A state dict
    or a checkpoint is written as a safetensors file.
    """
    match_prefix(digest, ())  # refuse a malformed digest before a peer is started
    with StoreClient() as client, Store.of_peer() as store, ExitStack() as stack:
        stack.callback(report_other_protocols)  # at the end, because a new peer knows of none yet
        bars = stack.enter_context(ProgressBars())
        digest = resolve_digest(client, store, digest, min(timeout, LOOKUP_TIMEOUT_S))
        progress = bars.reporter(f"Fetching {digest[:SHOWN_DIGEST_CHARS]}")
        progress(0, 0)
        was_intact = is_intact(store, digest, dest)
        download(
            client,
            store,
            digest,
            dest,
            merge=force,
            progress=progress,
            write_progress=bars.reporter(f"Writing {dest}"),
            stall_timeout_s=timeout,
        )
        entry = store.entry(digest)
    size = f" ({format_bytes(entry.size)})" if entry else ""
    print_note(f"{dest} was already up to date{size}." if was_intact else f"Wrote {dest}{size}.")


@app.command("list")
def list_content(
    everywhere: Annotated[
        bool, typer.Option("--all", help="List the complete content of all connected machines.")
    ] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON, with full digests.")] = False,
) -> None:
    """List the content in this machine's store.

    Content is incomplete if its transfer has not finished, or if a file that was shared in place has changed.
    """
    if everywhere:
        _list_all(as_json)
        return
    with Store.of_peer() as store:
        for entry in store.entries():
            if entry.complete:
                store.check(entry.digest)
        entries, used_bytes = store.entries(), store.used_bytes()
    if as_json:
        print(json.dumps([entry._asdict() for entry in entries], indent=2))
        return
    if entries:
        _print_table(("Digest", "Kind", "Size", "Status", "Last used", "Name"), map(_local_row, entries))
    else:
        print("The store is empty. Share something with `frogzmq store add PATH`.")
    print(f"{store.directory} uses {format_bytes(used_bytes)} of {format_bytes(store.max_bytes)}.")


@app.command()
def gc(
    everything: Annotated[
        bool, typer.Option("--all", help="Also remove complete content, unless it is pinned or in use.")
    ] = False,
) -> None:
    """Remove incomplete content and the leftovers of interrupted commands.

    Content that is pinned, in use or being transferred stays. Your own files are never deleted.
    """
    with Store.of_peer() as store:
        report = store.gc(everything=everything)
        removed = "1 entry" if len(report.removed) == 1 else f"{len(report.removed)} entries"
        freed, used = format_bytes(report.freed_bytes), format_bytes(store.used_bytes())
    print(f"Removed {removed} and freed {freed}. The store uses {used}.")


@app.command()
def pin(digest: Digest) -> None:
    """Protect content in this machine's store from eviction and from 'gc'."""
    with Store.of_peer() as store:
        digest = _local_digest(store, digest)
        store.pin(digest)
    print(f"Pinned {digest[:SHOWN_DIGEST_CHARS]}.")


@app.command()
def unpin(digest: Digest) -> None:
    """Allow content to be evicted again."""
    with Store.of_peer() as store:
        digest = _local_digest(store, digest)
        store.unpin(digest)
    print(f"Unpinned {digest[:SHOWN_DIGEST_CHARS]}.")


@app.command()
def remove(digest: Digest) -> None:
    """Stop sharing content from this machine, even if it is pinned. Your own files are not deleted."""
    with Store.of_peer() as store:
        digest = _local_digest(store, digest)
        if not store.remove(digest):
            raise ConfigError(
                f"{digest[:SHOWN_DIGEST_CHARS]} is in use by a job or a transfer. Remove it after that ends."
            )
    print(f"Removed {digest[:SHOWN_DIGEST_CHARS]}.")


def _local_digest(store: Store, text: str) -> str:
    stored = [entry.digest for entry in store.entries()]
    digest = match_prefix(text, stored)
    if digest is None or digest not in stored:
        raise ConfigError(f"{text} is not in this machine's store. See `frogzmq store list`.")
    return digest


def _peer_is_running() -> bool:
    return is_listening(locate_runtime_dir()[0])


def _local_row(entry: StoreEntry) -> tuple[str, ...]:
    return (
        entry.digest[:SHOWN_DIGEST_CHARS],
        entry.kind,
        format_bytes(entry.size),
        ("complete" if entry.complete else "incomplete") + (", pinned" if entry.pinned else ""),
        time.strftime("%Y-%m-%d %H:%M", time.localtime(entry.used_at)),
        f"{entry.name} ({entry.label})" if entry.name and entry.label else entry.name or entry.label,
    )


def _list_all(as_json: bool) -> None:
    was_running = _peer_is_running()
    with StoreClient() as client:
        client.refresh()
        if not was_running:
            time.sleep(NEW_PEER_WAIT_S)
        content = _group_by_digest(client.catalog())
        is_partial = report_other_protocols()
    if as_json:
        print(json.dumps(content, indent=2))
    elif not content:
        print("No connected machine shares anything. `frogzmq peers` shows the connected machines.")
    else:
        rows = []
        for item in content:
            size, machines = format_bytes(item["size"]), ", ".join(item["machines"])
            rows.append((item["digest"][:SHOWN_DIGEST_CHARS], item["kind"], size, machines, item["label"]))
        _print_table(("Digest", "Kind", "Size", "Machines", "Label"), rows)
    if is_partial:
        sys.exit(EXIT_ERROR)


def _group_by_digest(catalog: Iterable[CatalogRow]) -> list[dict[str, Any]]:
    content: dict[str, dict[str, Any]] = {}
    for row in sorted(catalog, key=lambda row: row.machine):
        fields = {"digest": row.digest, "kind": row.kind, "size": row.size, "label": "", "machines": []}
        item = content.setdefault(row.digest, fields)
        item["label"] = item["label"] or row.label
        item["machines"].append(row.machine)
    return list(content.values())


def _print_table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
    table = Table(box=None, pad_edge=False)
    for heading in headings:
        is_last = heading == headings[-1]
        table.add_column(
            heading, justify="right" if heading == "Size" else "left", no_wrap=not is_last, overflow="fold"
        )
    for row in rows:  # names and labels must not be able to send commands to the terminal
        table.add_row(*("".join(char if char.isprintable() else "?" for char in cell) for cell in row))
    console().print(table)
