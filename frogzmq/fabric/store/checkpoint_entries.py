"""Lists checkpoints in the store by reference, so that the peer serves them while no trainer runs.

An entry's name is the path of the checkpoint's manifest, and its label is a ``CheckpointLabel``. The store
owns only the chunks that describe the checkpoint. It never modifies or deletes the checkpoint's files.
"""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import NamedTuple

from frogzmq.fabric.store import states
from frogzmq.fabric.store.checkpoints import CheckpointFiles
from frogzmq.fabric.store.disk import MissingChunks, Store

_LABEL = re.compile(r"checkpoint/([ -~]+)/([0-9]{1,19})/([0-9a-f]{0,32})/([0-9]{1,13})")


class CheckpointLabel(NamedTuple):
    """What other machines know about a checkpoint without fetching it.

    Attributes:
        job: The team's job name, without the prefix ``team``.
        run: The run's ID, as in ``Team.run_id``.
        saved_at_ms: Unix time, by the clock of the machine that wrote the checkpoint.
    """

    job: str
    step: int
    run: str
    saved_at_ms: int

    def __str__(self) -> str:
        return f"checkpoint/{self.job}/{self.step}/{self.run}/{self.saved_at_ms}"

    @classmethod
    def parse(cls, text: str) -> CheckpointLabel | None:
        """Parse a label. Return None if it is that of other content."""
        match = _LABEL.fullmatch(text)
        return cls(match[1], int(match[2]), match[3], int(match[4])) if match else None


def register(store: Store, files: CheckpointFiles, job: str) -> None:
    """Make the store's entries for a checkpoint directory match the checkpoints that it has now."""
    # Read the entries first. One that another process adds in the meantime is then not taken for pruned.
    previous = {
        entry.digest: entry
        for entry in store.entries()
        if CheckpointLabel.parse(entry.label) and Path(entry.name).parent == files.directory
    }
    for path, state, saved_at in files.saved():
        manifest, description = states.to_content(state)
        position = state.position
        label = str(CheckpointLabel(job, position.step, position.run_id, max(0, int(saved_at * 1000))))
        entry = previous.pop(manifest.digest, None)
        if entry and entry.complete and entry.label == label and not store.missing(manifest.chunks):
            continue
        store.add_references((chunk, files.chunk_path(chunk.digest), 0) for chunk in set(manifest.data))
        try:
            with store.writing(manifest):
                for digest, data in description.items():
                    store.write_chunk(digest, data)
                store.commit(manifest, name=os.fspath(path), label=label, pin=True)
        except MissingChunks:
            if (path, state, saved_at) in files.saved():  # a slower process may have saved it again
                raise
            store.remove(manifest.digest)  # another process has pruned or replaced the checkpoint meanwhile
    for digest in previous:
        store.remove(digest)
    forget_deleted(store)


def forget_deleted(store: Store) -> None:
    """Remove the entries of checkpoints whose files were deleted or moved."""
    for entry in store.entries():
        if CheckpointLabel.parse(entry.label) and not os.path.exists(entry.name):
            store.remove(entry.digest)
