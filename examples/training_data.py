"""Builds the datasets for ``finetune_lora.py`` from a file or a directory, and describes them.

Samples are written to the cache of ``datasets`` as they are read, so the data does not have to fit in memory.
See docs/reference/lora-example.md.
"""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import data_files
import data_samples
import datasets
from data_files import DataError, DataFile
from data_samples import Converter, Layout, RowError, Sample
from datasets.exceptions import DatasetGenerationError
from datasets.fingerprint import Hasher

MAX_EVAL_SAMPLES = 64


@dataclass
class Counts:
    """What was found while the samples were made."""

    samples: int = 0
    tokens: int = 0
    truncated: int = 0
    skipped: dict[str, list[Any]] = field(default_factory=dict)  # by reason: the count and the first location
    digest: str = ""

    def skip(self, reason: str, location: str) -> None:
        self.skipped.setdefault(reason, [0, location])[0] += 1


@dataclass
class TrainingData:
    """The datasets of a run.

    Attributes:
        eval: The samples that are held out, if any.
        prompt: The start of one of the training samples, as text or as chat messages.
        team_options: Arguments for ``prepare_trainer``, by which members and checkpoints identify the data.
    """

    train: datasets.Dataset
    eval: datasets.Dataset | None
    max_length: int
    prompt: str | list[dict[str, Any]]
    summary: str
    team_options: dict[str, Any]

    def steps_for(self, epochs: float, batch_size: int) -> int:
        """Return the number of steps in these epochs. The last batch of each may be smaller."""
        return math.ceil(epochs * math.ceil(len(self.train) / batch_size))

    def describe_coverage(self, steps: int, batch_size: int) -> str:
        """Return a sentence about the fraction of the data that a run sees."""
        total = len(self.train)
        whole_epochs, more_steps = divmod(steps, self.steps_for(1, batch_size))
        seen = whole_epochs * total + more_steps * batch_size
        if seen >= total:
            return f"In {steps:,} steps, the run sees 100% of the training data, {seen / total:.1f} times."
        percent = min(100 * seen / total, 99)
        return (
            f"In {steps:,} steps, the run sees {percent:.2g}% of the training data ({seen:,} of {total:,} "
            "samples). To see all of it, pass --epochs 1."
        )


def load(
    path: Path,
    tokenizer: Any,
    *,
    columns: str | None = None,
    encoding: str | None = None,
    max_length: int | None = None,
    eval_samples: int | None = None,
) -> TrainingData:
    """Read a file or a directory. The keyword arguments are the script's options.

    Raises:
        DataError: If the data cannot be read or has no samples.
    """
    try:
        paths, other_paths = data_files.find_files(path)
        sources = _open_sources(paths, columns, encoding)
        if not sources:
            raise DataError(f"{path} has no text or rows to train on.")
        converter = _choose_converter(sources, tokenizer)(tokenizer, max_length)
        dataset, counts = _build(sources, converter)
    except OSError as error:
        raise DataError(f"Cannot read {path}: {error}") from None
    train, held_out = _hold_out(dataset, eval_samples, converter)
    lines = [
        f"Read {path} as {_describe_formats(sources)}: {counts.samples:,} samples, {counts.tokens:,} tokens.",
        f"{counts.truncated:,} samples were truncated to --max-length {converter.max_length}, and "
        f"{len(dataset) - len(train)} are held out for evaluation.",
        *_describe_skipped(counts),
    ]
    if other_paths:
        lines.append(f"Files skipped for their suffix: {len(other_paths):,}, such as {other_paths[0]}.")
    if encoding is None and (guessed := [file.path for file, _ in sources if file.encoding == "cp1252"]):
        lines.append(f"{guessed[0]} is not UTF-8, and was read as cp1252. If that is wrong, pass --encoding.")
    identity = f"{counts.digest[:16]}-{converter.max_length}-{len(train)}"
    prompt = converter.example_prompt(train[0])
    options = {"config": {"samples": identity}}
    return TrainingData(train, held_out, converter.max_length, prompt, "\n".join(lines), options)


def _open_sources(
    paths: list[Path], columns: str | None, encoding: str | None
) -> list[tuple[DataFile, Layout]]:
    """Return each file that has rows, with the layout of its first row."""
    layouts = [data_samples.parse_layout(columns)] if columns else data_samples.USUAL_LAYOUTS
    sources = []
    for path in paths:
        file = data_files.open_file(
            path, encoding, lambda names: bool(data_samples.match_layout(layouts, names))
        )
        if first_row := next(file.rows(), None):
            _, row = first_row
            layout = data_samples.match_layout(layouts, row)
            if layout is None:
                raise data_samples.unknown_columns_error(str(path), row)
            sources.append((file, layout))
    return sources


def _choose_converter(sources: list[tuple[DataFile, Layout]], tokenizer: Any) -> type[Converter]:
    kinds = {
        data_samples.converter_class(layout, tokenizer): f"{file.path} has {layout.name}"
        for file, layout in sources
    }
    if len(kinds) > 1:
        raise DataError(
            f"A run needs one kind of sample, but {' and '.join(kinds.values())}. Pass one file, or a "
            "directory that has only one kind."
        )
    return next(iter(kinds))


def _build(sources: list[tuple[DataFile, Layout]], converter: Converter) -> tuple[datasets.Dataset, Counts]:
    """Make the samples, or find them in the cache. ``datasets`` makes other processes wait meanwhile."""
    code = [Path(name) for name in (__file__, data_files.__file__, data_samples.__file__)]
    inputs = [*code, *(file.path for file, _ in sources)]
    contents = _hash_files(inputs)
    key = Hasher.hash([contents, repr(sources), converter.max_length, converter.tokenizer])
    directory = Path(datasets.config.HF_DATASETS_CACHE, "finetune_lora", key)
    counts_path = directory / "counts.json"

    def generate() -> Iterator[Sample]:
        counts = Counts()
        yield from _make_samples(sources, converter, counts)
        if _hash_files(inputs) != contents:
            raise DataError("The data changed while it was being read. Run the command again.")
        if not counts.samples:
            raise DataError(" ".join(["There are no samples to train on.", *_describe_skipped(counts)]))
        counts_path.write_text(json.dumps(asdict(counts)))

    try:
        dataset = datasets.Dataset.from_generator(
            generate, converter.features, cache_dir=str(directory), fingerprint=key
        )
    except DatasetGenerationError as error:
        if isinstance(error.__cause__, DataError):
            raise error.__cause__ from None
        raise
    return dataset, Counts(**json.loads(counts_path.read_text()))


def _hash_files(paths: list[Path]) -> list[str]:
    digests = []
    for path in paths:
        digest = hashlib.sha256()
        for block in data_files.byte_blocks(path):
            digest.update(block)
        digests.append(digest.hexdigest())
    return digests


def _make_samples(
    sources: list[tuple[DataFile, Layout]], converter: Converter, counts: Counts
) -> Iterator[Sample]:
    digest = hashlib.sha256()
    for file, layout in sources:
        for location, row in file.rows():
            try:
                for sample in _convert_row(layout.values(row), location, converter, counts):
                    digest.update(json.dumps(sample).encode())
                    yield sample
            except RowError as error:
                raise DataError(f"{location}: {error}") from None
    counts.digest = digest.hexdigest()


def _convert_row(
    values: dict[str, Any], location: str, converter: Converter, counts: Counts
) -> Iterator[Sample]:
    is_empty = True
    for sample, length in converter.convert(values):
        is_empty = False
        if length > converter.max_length:
            if converter.prompt_length(sample) >= converter.max_length:
                counts.skip(f"the prompt fills --max-length {converter.max_length}", location)
                continue
            counts.truncated += 1
        counts.samples += 1
        counts.tokens += min(length, converter.max_length)
        yield sample
    if is_empty:
        counts.skip("the text, prompt or answer is empty", location)


def _hold_out(
    dataset: datasets.Dataset, count: int | None, converter: Converter
) -> tuple[datasets.Dataset, datasets.Dataset | None]:
    if count is None and len(dataset) >= converter.min_samples_to_evaluate:
        count = min(len(dataset) // 10, MAX_EVAL_SAMPLES)
    if not count:
        return dataset, None
    if not 0 < count < len(dataset):
        raise DataError(f"--eval-samples must be from 0 to {len(dataset) - 1:,} for this data.")
    parts = dataset.train_test_split(test_size=count, seed=0)
    return parts["train"], parts["test"]


def _describe_formats(sources: list[tuple[DataFile, Layout]]) -> str:
    names = {
        "text" if file.format == "text" else f"{file.format} ({layout.name})" for file, layout in sources
    }
    formats = " and ".join(sorted(names))
    return f"{len(sources):,} files of {formats}" if len(sources) > 1 else formats


def _describe_skipped(counts: Counts) -> list[str]:
    return [
        f"Rows skipped because {reason}: {count:,}. The first is {location}."
        for reason, (count, location) in counts.skipped.items()
    ]


def load_paragraphs(path: Path) -> TrainingData:
    """Make the samples of earlier releases. Their checkpoints depend on every detail of this function."""
    try:
        blocks = path.read_text(encoding="utf-8-sig").split("\n\n")
    except (OSError, UnicodeError) as error:
        raise DataError(f"Cannot read {path} as UTF-8 text: {error}") from None
    paragraphs = [" ".join(block.split()) for block in blocks if block.strip()]
    if len(paragraphs) < 10:
        raise DataError(f"--paragraphs needs at least 10 paragraphs, but {path} has {len(paragraphs)}.")
    test_size = min(len(paragraphs) // 10, MAX_EVAL_SAMPLES)
    parts = datasets.Dataset.from_dict({"text": paragraphs}).train_test_split(test_size=test_size, seed=0)
    prompt = " ".join(max(parts["train"]["text"], key=len).split()[:6])
    summary = f"Read {path} as {len(paragraphs):,} paragraphs. Only the first 128 tokens of each are used."
    return TrainingData(parts["train"], parts["test"], 128, prompt, summary, team_options={})
