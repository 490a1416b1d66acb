"""``frogzmq checkpoint export``: writes a checkpoint's model weights as safetensors, without torch."""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from frogzmq.base.digests import digest_chunk
from frogzmq.base.files import check_parent_dir, expand_path, explain_os_errors
from frogzmq.base.text import format_bytes
from frogzmq.cli.checkpoint.catalog import CheckpointCatalog, Listing
from frogzmq.cli.progress import ProgressBars
from frogzmq.errors import ConfigError, FrogError, IntegrityError, WireError
from frogzmq.fabric.client.store import StoreClient
from frogzmq.fabric.config import environment
from frogzmq.fabric.store import states
from frogzmq.fabric.store.checkpoints import CHECKPOINT_DIRECTORY, CheckpointFiles
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.wire.content import ChunkRef
from frogzmq.fabric.wire.team import METADATA_KEY, OMITTED_KEY, StateManifest, TensorEntry
from frogzmq.fleet.commands import print_note

STALL_TIMEOUT_S = 30.0
BATCH_BYTES = 64 << 20  # fetched at a time, and held in memory
MAX_ATTEMPTS = 6
# Where a Team keeps the model, and where torch's tutorials do for a state that `Checkpoint.writer` imports.
_MODEL_KEYS = (("model",), ("app", "model"), ("app_state", "model"))


def _plain_tensors(state: StateManifest, *keys: str) -> dict[str, TensorEntry]:
    """Return the tensors under ``keys``, with the names that they have without ``torch.compile``."""
    named = states.named_tensors(state, *keys)
    return {name.replace("_orig_mod.", ""): entry for name, entry in named.items()}


def _find_best(state: StateManifest) -> tuple[str, dict[str, TensorEntry], int] | None:
    """Return the key of a module with best weights, preferably the model, those weights, and their step."""
    found = []
    for key, tree in states.children(state.tree).items():
        fields = states.children(tree)
        if "evaluations_since" in fields:  # BestWeights
            tensors, step = _plain_tensors(state, key, "weights"), fields.get("step")
        else:  # possibly a Trainer's progress
            tensors = _plain_tensors(state, key, "best_weights")
            step = states.subtree(tree, "state", "best_global_step")
        if tensors and isinstance(step, int):
            description = states.children(fields.get("weights_description"))  # see WeightCopy.describe
            refusal = f"Cannot export the best weights, from step {step}"
            remedy = "Pass --last to export the last weights."
            if not description:
                raise ConfigError(f"{refusal}, because an earlier release saved them. {remedy}")
            for name in states.children(description.get("lost")).values():
                raise ConfigError(f"{refusal}: they omit the frozen {name}, which changed later. {remedy}")
            found.append((description["part"], tensors, step))
    return min(found, key=lambda best: best[0] != "model", default=None)


@dataclass(frozen=True)
class _Weights:
    """The model in a checkpoint. ``omitted`` are the names of the frozen tensors that were not saved."""

    state: StateManifest
    tensors: dict[str, TensorEntry]
    omitted: list[str]
    step: int
    note: str = ""

    @classmethod
    def of(cls, state: StateManifest, last: bool) -> _Weights:
        """Return the best weights if the run has kept them and ``last`` is false, and else the last ones."""
        keys = next((path for path in _MODEL_KEYS if states.subtree(state.tree, *path)), None)
        if keys is None:
            raise ConfigError(
                f"The checkpoint for step {state.position.step} has no 'model' key, only "
                f"{', '.join(states.children(state.tree)) or 'values without keys'}. Load it with "
                "Checkpoint.reader() instead."
            )
        omitted = states.children(states.subtree(state.tree, METADATA_KEY, OMITTED_KEY))
        best = None if last else _find_best(state)
        if best is None:
            return cls(state, _plain_tensors(state, *keys), list(omitted), state.position.step)
        part, tensors, step = best
        lacking = [name for name in omitted if part == "model" and name not in tensors]
        note = f"These are the best weights of the team's {part!r}. For the model's last ones, pass --last."
        return cls(state, _plain_tensors(state, part) | tensors, lacking, step, note)

    def write(self, path: Path, read_chunk: states.ReadChunk) -> None:
        metadata = {"step": str(self.step), "run_id": self.state.position.run_id}
        with ProgressBars() as bars:
            progress = bars.reporter(f"Exporting step {self.step}")
            states.write_safetensors(path, self.tensors, read_chunk, metadata=metadata, progress=progress)

    def report(self, path: Path, source: str) -> None:
        size = format_bytes(sum(map(states.tensor_bytes, self.tensors.values())))
        print(f"Wrote {len(self.tensors)} tensors ({size}) from step {self.step} of {source} to {path}.")
        if self.note:
            print_note(self.note)
        if self.omitted:
            print_note(
                f"The file lacks {len(self.omitted)} frozen tensors, such as {self.omitted[0]}, which "
                'frozen="verify" does not save. Load the base model first, and then this file with '
                "strict=False."
            )


def _check_destination(path: Path) -> None:
    """Refuse a path that is probably a mistake. Only a safetensors file is ever replaced."""
    check_parent_dir(path, f"Cannot write {path}")
    if path.is_dir():
        raise ConfigError(f"{path} is a directory. Name a file, such as {path / 'model.safetensors'}.")
    if path.suffix == ".py":
        raise ConfigError(f"{path} is a Python script. Name the job first, and the file to write second.")
    if path.suffix in (".pt", ".pth"):
        raise ConfigError(
            "The weights are written as safetensors, not in the format of torch.save(). Name the file "
            f"{path.with_suffix('.safetensors')}."
        )
    if path.is_file():
        remedy = "Choose another name."
        with explain_os_errors(f"Cannot replace {path}", path, remedy), path.open("rb") as file:
            head = file.read(9)  # the header's length, and the start of its JSON
        if head and head[4:] != b"\0\0\0\0{":
            raise ConfigError(f"{path} exists and is not a safetensors file. {remedy}")


def export_weights(name: str, path: Path, run_id: str, *, last: bool) -> None:
    """Export the newest intact checkpoint of the job or the checkpoint directory ``name``."""
    path = expand_path(path, environment(), "FILE")
    _check_destination(path)
    directory = _checkpoint_directory(name)
    if directory is None:
        with StoreClient() as client, Store.of_peer() as store:
            _export_job(client, store, name, run_id, path, last)
    elif run_id:
        raise ConfigError(f"--run selects a run of a job, but {name} is a checkpoint directory.")
    else:
        _export_directory(directory, path, last)


# ------------------------------------------------------------------------------ from a directory
def _checkpoint_directory(name: str) -> CheckpointFiles | None:
    directory = Path(os.path.expanduser(name))
    for candidate in (directory, directory / CHECKPOINT_DIRECTORY):
        files = CheckpointFiles(candidate)
        if os.path.isdir(candidate) and files.manifest_paths():
            return files
    return None


def _export_directory(files: CheckpointFiles, path: Path, last: bool) -> None:
    def read_chunk(digest: str) -> bytes | None:
        data = files.read_chunk(digest)
        return data.tobytes() if data is not None and digest_chunk(data).hex() == digest else None

    def export(state: StateManifest) -> _Weights | None:
        try:
            weights = _Weights.of(state, last)
            weights.write(path, read_chunk)
        except (IntegrityError, WireError):
            return None
        return weights

    try:
        weights = files.load(export)
    except IntegrityError:
        weights = None
    if weights is None:
        raise IntegrityError(
            f"All checkpoints in {files.directory} are damaged. To use another machine's checkpoint, pass "
            "the job's name instead of the directory."
        )
    weights.report(path, str(files.directory))


# ------------------------------------------------------------------------------ from the peers
def _export_job(client: StoreClient, store: Store, name: str, run_id: str, path: Path, last: bool) -> None:
    """Try the checkpoints of one run, newest first. If it is still training, new ones replace the old."""
    catalog = CheckpointCatalog(client)
    runs = catalog.runs_of(name, run_id)
    first = runs[0][0]
    source = f"job {first.label.job!r} (run {first.run})"
    if len(runs) > 1:
        print_note(
            f"Job {name!r} has {len(runs)} runs. Using {first.run}, which saved a checkpoint last. To choose "
            "another, see `frogzmq checkpoint list` and pass --run."
        )
    tried: set[str] = set()
    while len(tried) < MAX_ATTEMPTS:
        by_run = {(run[0].label.job, run[0].label.run): run for run in catalog.runs()}
        listings = by_run.get((first.label.job, first.label.run), [])
        listing = next((listing for listing in listings if listing.digest not in tried), None)
        if listing is None:
            break
        tried.add(listing.digest)
        try:
            weights = _export_listing(client, store, listing, path, last)
        except ConfigError:
            raise
        except FrogError as error:
            print_note(
                f"Skipping the checkpoint for step {listing.label.step} on {listing.machines}: {error}"
            )
        else:
            weights.report(path, source)
            return
    raise IntegrityError(
        f"No checkpoint of {source} could be read. Its files are damaged or were deleted, or its machines "
        "became unreachable. If the job is running, it may replace its checkpoints faster than they can be "
        "fetched: stop it, or export on one of its machines."
    )


def _export_listing(client: StoreClient, store: Store, listing: Listing, path: Path, last: bool) -> _Weights:
    manifest, index = client.read_manifest(listing.digest, list(listing.holders), timeout_s=STALL_TIMEOUT_S)
    weights = _Weights.of(states.from_content(manifest, index), last)
    chunks = _read_in_order(client, store, listing, states.safetensors_chunks(weights.tensors))
    weights.write(path, lambda _digest: next(chunks))
    return weights


def _read_in_order(
    client: StoreClient, store: Store, listing: Listing, order: list[ChunkRef]
) -> Iterator[bytes | None]:
    """Yield the data of each chunk, and fetch those that this machine lacks in batches.

    Nothing is added to the store, so an export needs no disk space besides its file.
    """
    batch: dict[str, bytes] = {}
    for position, chunk in enumerate(order):
        data = batch.get(chunk.digest) or store.read_chunk(chunk.digest)
        if data is None:
            batch.clear()
            end, size = position, 0
            while end < len(order) and size < BATCH_BYTES:
                size += order[end].size
                end += 1
            wanted = list(dict.fromkeys([chunk, *store.missing(order[position + 1 : end])]))
            holders = {peer: [ref.digest for ref in wanted] for peer in listing.holders}
            client.fetch_chunks(
                wanted, holders, batch.__setitem__, stall_timeout_s=STALL_TIMEOUT_S, urgent=False
            )
            data = batch.get(chunk.digest)
        yield data
