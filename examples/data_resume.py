"""Makes sure that ``finetune_lora.py --resume`` continues on the samples that the run began with."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from data_files import DataError
from datasets import Dataset
from training_data import MAX_EVAL_SAMPLES, TrainingData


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
    parts = Dataset.from_dict({"text": paragraphs}).train_test_split(test_size=test_size, seed=0)
    prompt = " ".join(max(parts["train"]["text"], key=len).split()[:6])
    summary = f"Read {path} as {len(paragraphs):,} paragraphs. Only the first 128 tokens of each are used."
    return TrainingData(parts["train"], parts["test"], 128, prompt, summary, team_options={})


def check_samples(output: Path, data: TrainingData) -> None:
    """Compare the data with that of the team's checkpoint in ``output``, if there is one.

    The team itself only refuses another number of samples, and cannot name the script's options.

    Raises:
        DataError: If the samples differ.
    """
    settings = _checkpoint_settings(output)
    if settings is None:
        if any(output.glob("checkpoint-*")):
            print(f"{output} has no team checkpoint, so check yourself that the data is the same as before.")
        return
    recorded = settings.get("config.script.samples")
    current = data.team_options.get("config", {}).get("samples")
    if recorded is None and current is not None:
        raise DataError(
            f"The run in {output} has one sample for each paragraph, as in earlier releases. To resume it, "
            "add --paragraphs."
        )
    if recorded is not None and recorded != repr(current):
        raise DataError(
            f"The run in {output} began with other samples. To resume it, use the same data, --model, "
            "--columns, --encoding, --max-length and --eval-samples, without --paragraphs. For a new run, "
            "leave out --resume."
        )


def _checkpoint_settings(output: Path) -> dict[str, Any] | None:
    for path in sorted(output.glob("_team/step-*.json"), reverse=True):
        try:
            setup = json.loads(path.read_bytes())["position"].get("setup") or {}
        except (OSError, ValueError, KeyError):  # the team skips a damaged manifest too
            continue
        return setup.get("settings", {})
    return None
