"""Writes large data files, and measures the memory that the fine-tuning example needs to read them.

To measure one, with ``tests`` and ``examples`` on ``PYTHONPATH``::

    python -m support.frameworks.large_data DIRECTORY NAME MEGABYTES [TOKENIZER]
"""

from __future__ import annotations

import json
import random
import re
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

NAMES = ("lines.txt", "one-line.txt", "rows.jsonl", "array.json", "rows.csv", "rows.parquet")
ROW_SIZE = 400


class FixedWidthTokenizer:
    """Counts four characters as a token. A real tokenizer takes an hour for a gigabyte."""

    eos_token = "</s>"
    is_fast = True

    def __call__(self, text: str, return_offsets_mapping: bool = False, **_: object) -> dict[str, object]:
        starts = range(0, len(text), 4)
        if return_offsets_mapping:
            return {"offset_mapping": zip(starts, starts, strict=True)}
        return {"input_ids": starts}


def _texts(megabytes: int) -> Iterator[str]:
    words = "the miller opened his gate and counted seven green frogs beside a quiet pond"
    source = " ".join(random.Random(0).choices(words.split(), k=20_000))
    for number in range(megabytes * 10**6 // ROW_SIZE):
        start = number * 97 % (len(source) - ROW_SIZE)
        yield f"{number:09} {source[start : start + ROW_SIZE - 10]}"


def write_file(path: Path, megabytes: int) -> None:
    """Write one of ``NAMES``. The Parquet file is a single uncompressed row group."""
    if path.suffix == ".parquet":
        import pyarrow.parquet

        table = pyarrow.table({"text": pyarrow.array(_texts(megabytes), pyarrow.string())})
        pyarrow.parquet.write_table(table, path, row_group_size=len(table), compression="none")
        return
    start, row, separator, end = {
        "lines.txt": ("", "%s", "\n", ""),
        "one-line.txt": ("", "%s", " ", ""),
        "rows.jsonl": ("", '{"text": "%s"}', "\n", ""),
        "array.json": ("[", '{"text": "%s"}', ",", "]"),
        "rows.csv": ("id,text\n", "1,%s", "\n", ""),
    }[path.name]
    texts = _texts(megabytes)
    with path.open("w") as file:
        file.write(start + row % next(texts))
        file.writelines(separator + row % text for text in texts)
        file.write(end)


def _status_mb(field: str) -> float:
    return int(re.search(rf"{field}:\s*(\d+)", Path("/proc/self/status").read_text())[1]) * 1024 / 10**6


def measure(path: Path, tokenizer: object) -> dict[str, int]:
    """Return by how many megabytes reading raises the peaks of resident and of anonymous memory."""
    import datasets
    import training_data

    datasets.config.HF_DATASETS_CACHE = path.parent / "cache"
    Path("/proc/self/clear_refs").write_text("5")  # resets VmHWM
    resident, anonymous = _status_mb("VmRSS"), [_status_mb("RssAnon")]
    is_done = threading.Event()

    def watch() -> None:
        while not is_done.wait(0.02):
            anonymous.append(_status_mb("RssAnon"))

    watcher = threading.Thread(target=watch)
    watcher.start()
    try:
        data = training_data.load(path, tokenizer)
    finally:
        is_done.set()
        watcher.join()
    return {
        "samples": len(data.train),
        "resident": round(_status_mb("VmHWM") - resident),
        "anonymous": round(max(anonymous) - anonymous[0]),
    }


def main(directory: str, name: str, megabytes: str, model: str | None = None) -> None:
    import multiprocessing

    path = Path(directory, name)
    # In another process, so that reading cannot reuse the memory that writing has freed.
    writer = multiprocessing.Process(target=write_file, args=(path, int(megabytes)))
    writer.start()
    writer.join()
    tokenizer = FixedWidthTokenizer()
    if model:
        from transformers import AutoTokenizer

        tokenizer = AutoTokenizer.from_pretrained(model)
    print(json.dumps(measure(path, tokenizer)))


if __name__ == "__main__":
    main(*sys.argv[1:])
