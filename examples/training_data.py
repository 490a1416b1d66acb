"""Builds the datasets for ``finetune_lora.py`` on disk. See docs/reference/lora-example.md."""

import hashlib
import json
from collections import Counter
from collections.abc import Collection, Generator, Iterator
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

import data_files
import data_samples
import datasets
from data_files import DataError, DataFile
from data_samples import Sample, SampleMaker
from datasets import Dataset, Features, Json, List, Value
from datasets.fingerprint import Hasher
from jinja2 import TemplateError

Layout = dict[str, str]  # the name of the column for each role
Sources = dict[DataFile, Layout]

MAX_EVAL_SAMPLES = 64
ALPACA = {"prompt": "instruction", "completion": "output"}
PAIRS = {"prompt": "prompt", "completion": "completion"}
# In order of precedence, because many datasets have their other columns again as formatted text.
USUAL_LAYOUTS = [{"messages": "messages"}, {"messages": "conversations"}, PAIRS, ALPACA, {"text": "text"}]
_NAME_COLUMNS = "Pass --columns text=NAME, --columns messages=NAME or --columns prompt=NAME,completion=NAME."


class TrainingData(NamedTuple):
    train: Dataset
    eval: Dataset | None
    max_length: int
    summary: str
    team_options: dict[str, Any]  # for prepare_trainer, so that members and checkpoints identify the data


def load(
    path: Path,
    tokenizer: Any,
    columns: str | None = None,
    encoding: str | None = None,
    tsv_quotes: str | None = None,
    max_length: int | None = None,
    eval_samples: int | None = None,
) -> TrainingData:
    """Read a file or a directory with the script's options. Unusable data raises ``DataError``."""
    match_layout = partial(_match_layout, [_parse_layout(columns)] if columns else USUAL_LAYOUTS)
    sources, skipped = {}, []
    for child in data_files.find_files(path, set()):
        if child != path and child.suffix.lower() not in data_files.SUFFIXES:
            skipped.append(child)
            continue
        file = data_files.open_file(child, encoding, match_layout, tsv_quotes)
        for location, row in islice(file.rows(), 1):
            sources[file] = match_layout(row)
            if not sources[file]:
                raise DataError(f"{location}: The columns are {str(list(row))[:500]}. {_NAME_COLUMNS}")
    features = _features(sources, tokenizer)
    maker = SampleMaker(tokenizer, max_length or (128 if "text" in features else 1024))
    train, digest, summary = _build(sources, maker, features, [columns, encoding, tsv_quotes])
    # In a small file, each chat may be the only one that teaches a fact.
    if eval_samples is None and len(train) >= (10 if "text" in features else 500):
        eval_samples = min(len(train) // 10, MAX_EVAL_SAMPLES)
    if eval_samples and not 0 < eval_samples < len(train):
        raise DataError(f"--eval-samples must be from 0 to {len(train) - 1:,} for this data.")
    parts = train.train_test_split(test_size=eval_samples, seed=0) if eval_samples else {"train": train}
    formats = sorted({f"{file.format} ({', '.join(layout.values())})" for file, layout in sources.items()})
    summary = f"Read {path} as {' and '.join(formats)}: {summary}"
    if skipped:
        summary += f"\nFiles skipped for their suffix: {len(skipped):,}, such as {skipped[0]}."
    options = {"config": {"samples": f"{digest[:16]}-{maker.max_length}-{len(parts['train'])}"}}
    return TrainingData(parts["train"], parts.get("test"), maker.max_length, summary, options)


def _parse_layout(option: str) -> Layout:
    pairs = [part.partition("=") for part in option.split(",")]
    layout = {role.strip(): data_files.column_name(name) for role, _, name in pairs}
    allowed = ({"text"}, {"messages"}, {"prompt", "completion"}, {"prompt", "input", "completion"})
    if set(layout) - {"system"} not in allowed or not all(layout.values()):
        raise DataError(f"--columns {option} does not name the columns of a sample. {_NAME_COLUMNS}")
    return layout


def _match_layout(layouts: list[Layout], columns: Collection[str]) -> Layout | None:
    return next((layout for layout in layouts if set(layout.values()) <= set(columns)), None)


def _values(row: dict[str, Any], layout: Layout) -> dict[str, Any]:
    """Return the values of a row by role, with those of the optional columns that it has."""
    if missing := set(layout.values()) - set(row):
        raise ValueError(f"This row has no {min(missing)!r}.")
    optional = {"system", "tools", "input"} if layout is ALPACA else {"system", "tools"}
    values = {role: row.get(role) for role in optional - set(layout.values())}
    return values | {role: row[column] for role, column in layout.items()}


def _features(sources: Sources, tokenizer: Any) -> Features:
    roles = ("text", "messages", "prompt")
    kinds = {role: str(file.path) for file, layout in sources.items() for role in roles if role in layout}
    if len(kinds) > 1:
        raise DataError(f"{' and '.join(kinds.values())} have different kinds of samples. Pass only one.")
    if "text" in kinds:
        return Features(text=Value("string"))
    if "messages" in kinds:
        return Features(messages=List(Json()), tools=Value("string"))
    part = List(Json()) if tokenizer.chat_template else Value("string")
    return Features(prompt=part, completion=part)


def _build(sources: Sources, maker: SampleMaker, features: Features, flags: Any) -> tuple[Dataset, str, str]:
    """Return the samples, their digest and a summary. Other processes wait, and find them in the cache."""
    data_paths = [file.path for file in sources]
    paths = [__file__, data_files.__file__, data_samples.__file__, *data_paths]
    contents = [_hash_file(path) for path in paths]
    key = Hasher.hash([contents, repr([data_paths, flags]), maker.max_length, maker.tokenizer])
    report = Path(datasets.config.HF_DATASETS_CACHE, "finetune_lora", key, "report.json")

    def generate() -> Iterator[Sample]:
        digest_and_summary = yield from _make_samples(sources, maker)
        if [_hash_file(path) for path in paths] != contents:
            raise DataError("The data changed while it was being read. Run the command again.")
        report.write_text(json.dumps(digest_and_summary))

    try:
        dataset = Dataset.from_generator(generate, features, cache_dir=str(report.parent), fingerprint=key)
    except datasets.exceptions.DatasetGenerationError as error:
        raise DataError(str(error.__cause__)) from error
    return dataset, *json.loads(report.read_text())


def _hash_file(path: Path | str) -> str:
    with open(path, "rb") as stream:
        return Hasher.hash_bytes(iter(partial(stream.read, data_files.BLOCK_SIZE), b""))


def _make_samples(sources: Sources, maker: SampleMaker) -> Generator[Sample, None, tuple[str, str]]:
    """Yield the samples, and return their digest and a summary."""
    digest, samples, tokens, limit = hashlib.sha256(), 0, 0, maker.max_length
    counts, first_locations = Counter(), {}

    def count(event: str) -> None:
        counts[event] += 1
        first_locations.setdefault(event, location)

    for file, layout in sources.items():
        for location, row in file.rows():
            sample = None
            try:
                for sample, length in maker.samples(_values(row, layout)):
                    if length > limit and maker.length(sample.get("prompt", ""), is_prompt=True) >= limit:
                        count(f"Rows skipped because the prompt fills --max-length {limit}")
                        continue
                    if length > limit:
                        count(f"Samples truncated to --max-length {limit}")
                    samples, tokens = samples + 1, tokens + min(length, limit)
                    digest.update(json.dumps(sample).encode())
                    yield sample
            except TemplateError as error:
                raise DataError(f"{location}: The model's chat template rejects this chat: {error}") from None
            except (ValueError, TypeError, RecursionError) as error:
                raise DataError(f"{location}: {error}") from None
            if sample is None:
                count("Rows skipped because the text, prompt or answer is empty")
    notes = [f"{event}: {total:,}. The first is {first_locations[event]}." for event, total in counts.items()]
    if not samples:
        raise DataError(" ".join(["There are no samples to train on.", *notes]))
    return digest.hexdigest(), "\n".join([f"{samples:,} samples, {tokens:,} tokens.", *notes])
