"""Saves the class and the configurations of a trained model beside its PEFT adapter, for the merge.

They are in a separate file, because Transformers takes a directory with ``config.json`` for a full model.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Literal

from blake3 import blake3
from pydantic import BaseModel
from torch import nn

from frogzmq.base.stored import StoredFormat

logger = logging.getLogger(__name__)

RECORD_FILE = "trained_model.json"
_WEIGHT_FILES = ("adapter_model.safetensors", "adapter_model.bin")
# These describe how one member has loaded the model, and all members should write the same file.
_LOCAL_FIELDS = ("_name_or_path", "bnb_4bit_compute_dtype", "dtype", "transformers_version")


class AdapterRecord(BaseModel, frozen=True, protected_namespaces=()):
    """The model that an adapter was trained in.

    Attributes:
        adapter_digest: The hash of the adapter's weights, which shows if another program has replaced them.
    """

    model_class: str
    config: dict[str, Any]
    generation_config: dict[str, Any] | None
    adapter_digest: str
    format: Literal[1] = 1


_RECORD = StoredFormat(
    AdapterRecord,
    "record of a trained model",
    remedy="Delete it to merge with the base model's configuration.",
    is_private=False,
    uses_python_json=True,
    indent=2,
)


def record_with_adapters(model: nn.Module) -> None:
    """Make ``save_pretrained`` also write the record, for each Transformers model with an adapter in it."""
    for module in model.modules():
        if hasattr(type(module), "get_base_model") and hasattr(module, "peft_config"):
            trained: Any = module.get_base_model()  # type: ignore[operator]
        elif vars(module).get("_hf_peft_config_loaded"):  # set by Transformers' add_adapter()
            trained = module
        else:
            continue
        is_transformers = hasattr(getattr(trained, "config", None), "get_text_config")
        if is_transformers and not isinstance(vars(module).get("save_pretrained"), _RecordingSave):
            vars(module)["save_pretrained"] = _RecordingSave(module, trained)


class _RecordingSave:
    """Replaces the method ``save_pretrained`` of one model."""

    def __init__(self, owner: Any, trained: Any) -> None:
        self._owner = owner
        self._trained = trained
        self._save = vars(owner).get("save_pretrained") or partial(type(owner).save_pretrained, owner)

    def __reduce__(self) -> tuple[Any, ...]:
        """Let a pickled model open without frogzmq."""
        return partial, (self._save,)

    def __call__(self, save_directory: Any, *args: Any, **kwargs: Any) -> Any:
        if self._owner is not self._trained and not args and _is_resized(self._trained):
            # PEFT itself notices a new size only with a connection, and not in a multimodal model.
            kwargs.setdefault("save_embedding_layers", True)
        result = self._save(save_directory, *args, **kwargs)
        if kwargs.get("is_main_process", True):
            for name in ("", *getattr(self._owner, "peft_config", ())):
                _write_record(self._trained, Path(save_directory, name))
        return result


def input_embeddings(model: Any) -> Any:
    """Return the input embeddings, or None if there are none, as in speech recognition with CTC."""
    with suppress(NotImplementedError):
        return model.get_input_embeddings()
    return None


def _is_resized(model: Any) -> bool:
    """Return whether the size of the embeddings is known to differ from that in the checkpoint."""
    if input_embeddings(model) is None:
        return False
    config = model.config
    with suppress(OSError, ValueError, AttributeError):
        stored = type(config).from_pretrained(config.name_or_path, local_files_only=True)
        return bool(stored.get_text_config().vocab_size != config.get_text_config().vocab_size)
    return False


def _shared_fields(fields: dict[str, Any]) -> dict[str, Any]:
    return {
        name: _shared_fields(value) if isinstance(value, dict) else value
        for name, value in fields.items()
        if name not in _LOCAL_FIELDS
    }


def _adapter_digest(directory: Path) -> str | None:
    for name in _WEIGHT_FILES:
        if (directory / name).is_file():
            return blake3().update_mmap(directory / name).hexdigest()
    return None


def _write_record(model: Any, directory: Path) -> None:
    if (digest := _adapter_digest(directory)) is None:
        return
    generation_config = None
    if getattr(model, "generation_config", None) is not None:
        generation_config = _shared_fields(model.generation_config.to_diff_dict())
    config = _shared_fields(model.config.to_dict())
    record = AdapterRecord(
        model_class=type(model).__name__,
        config=config,
        generation_config=generation_config,
        adapter_digest=digest,
    )
    try:
        _RECORD.write(directory / RECORD_FILE, record)
    except TypeError as error:
        logger.warning("The adapter in %s was saved without its model's configuration: %s.", directory, error)


def read_record(directory: Path) -> AdapterRecord | None:
    """Return the record of the adapter in ``directory``, or None if it was saved without one.

    Raises:
        ConfigError: If the file is damaged, or has a later format.
    """
    record = _RECORD.read(directory / RECORD_FILE)
    return record if record and record.adapter_digest == _adapter_digest(directory) else None
