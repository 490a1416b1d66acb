"""Adopts the tokens that training has added, and those at which the trained model stops generating."""

from __future__ import annotations

import logging
import os
import re
from pathlib import Path
from typing import Any

import torch
from transformers import AutoTokenizer, GenerationConfig
from transformers.trainer_utils import align_special_tokens

from frogzmq.integrations.adapter_record import input_embeddings
from frogzmq.integrations.transformers.merging.adapter import Adapter

logger = logging.getLogger(__name__)

_WHOLE_MATRIX = r"(\.token_adapter)?(\.base_layer)?\.weight"
_REPLY = "frogzmq reply"


class Tokenizers:
    """The tokenizers that were saved with the adapter and with the base. Either may be None."""

    def __init__(self, adapter: Path, base: Path, config: Any, trust_remote_code: bool) -> None:
        """Load both as they would load beside ``config``, which can determine their class."""
        self.trained = _read_tokenizer(adapter, config=config, trust_remote_code=trust_remote_code)
        self.base = _read_tokenizer(base, config=config, trust_remote_code=trust_remote_code)

    @property
    def differ(self) -> bool:
        """Whether training has changed the vocabulary."""
        if self.trained is None or self.base is None:
            return self.trained is not None
        return bool(self.trained.get_vocab() != self.base.get_vocab())


def _read_tokenizer(directory: Path, **options: Any) -> Any:
    if not (directory / "tokenizer_config.json").is_file() and not (directory / "tokenizer.json").is_file():
        return None
    try:
        return AutoTokenizer.from_pretrained(directory, **options)
    except Exception as error:  # its files can still be copied
        logger.warning(
            "The tokenizer in %s is not checked, because it cannot be loaded: %s", directory, error
        )
        return None


def adopt_tokens(model: Any, adapter: Adapter, tokenizers: Tokenizers) -> None:
    """Resize the embeddings as training did, and set the special tokens and the generation configuration."""
    size = getattr(model.config.get_text_config(), "vocab_size", 0)
    trained_size = size
    if adapter.record is not None:
        trained = type(model.config).from_dict(adapter.record.config)
        _restore_special_tokens(model, trained, adapter.record.generation_config)
        trained_size = getattr(trained.get_text_config(), "vocab_size", 0)
    else:
        if tokenizers.trained is not None:
            align_special_tokens(model, tokenizers.trained)  # as the Trainer does
            _stop_after_turn(model, tokenizers.trained)
        if size:
            trained_size = _infer_size(model, adapter, tokenizers)
    if trained_size != size:
        _resize(model, adapter, size, trained_size)
    tokenizer = tokenizers.trained or tokenizers.base
    if tokenizer is not None and 0 < trained_size < len(tokenizer):
        logger.warning(
            "The tokenizer has %d tokens, but the embeddings have only %d rows, so the model fails on text "
            "with the last ones. To use them, call resize_token_embeddings() before training.",
            len(tokenizer),
            trained_size,
        )


def _restore_special_tokens(model: Any, trained: Any, generation_config: dict[str, Any] | None) -> None:
    targets = (model.config, model.config.get_text_config())
    for target, source in zip(targets, (trained, trained.get_text_config()), strict=True):
        if hasattr(source, "pad_token_id"):
            target.pad_token_id = source.pad_token_id
    if generation_config is not None:
        model.generation_config = GenerationConfig.from_dict(generation_config)


def _stored_rows(model: Any, adapter: Adapter, layer: Any) -> int | None:
    """Return the number of rows of ``layer``'s weight if the adapter contains all of it."""
    names = [name for name, module in model.named_modules(remove_duplicate=False) if module is layer]
    pattern = re.compile(f"({'|'.join(map(re.escape, names))}){_WHOLE_MATRIX}")
    return next((shape[0] for key, shape in adapter.shapes.items() if pattern.fullmatch(key)), None)


def _trainable_tokens(adapter: Adapter) -> set[int]:
    config = adapter.config
    indices = getattr(config, "trainable_token_indices", None) or getattr(config, "token_indices", None)
    if isinstance(indices, dict):
        return {index for layer_indices in indices.values() for index in layer_indices}
    return set(indices or ())


def _infer_size(model: Any, adapter: Adapter, tokenizers: Tokenizers) -> int:
    """Return the size of the vocabulary in training, as far as the tensors and the tokenizer show it."""
    layers = (model.get_output_embeddings(), input_embeddings(model))
    if rows := next(filter(None, (_stored_rows(model, adapter, layer) for layer in layers)), None):
        return rows
    size = model.config.get_text_config().vocab_size
    needed = max(_trainable_tokens(adapter), default=0) + 1
    # PEFT saves resized embeddings if it can compare their size with that of the base.
    was_compared = (
        os.path.isdir(adapter.config.base_model_name_or_path or "") and not model.config.sub_configs
    )
    if tokenizers.differ and (needed > size or not was_compared):
        needed = max(needed, len(tokenizers.trained))
    return int(max(size, needed))


def _resize(model: Any, adapter: Adapter, old_size: int, size: int) -> None:
    """Start new rows at the mean of the others, which Transformers does with very little noise."""
    old_shapes = {name: parameter.shape for name, parameter in model.named_parameters()}
    model.resize_token_embeddings(size, mean_resizing=False)
    with torch.no_grad():
        for name, parameter in model.named_parameters():  # some models have further tables of tokens
            if name in old_shapes and parameter.shape > old_shapes[name]:
                rows = old_shapes[name][0]
                parameter[rows:] = parameter[:rows].mean(0)
    is_stored = _stored_rows(model, adapter, model.get_input_embeddings()) is not None
    if not is_stored and set(range(old_size, size)) - _trainable_tokens(adapter):
        logger.warning(
            "The adapter does not contain the embeddings of the added tokens, so they get the mean of the "
            "others, as in resize_token_embeddings(). To keep their exact values, save the adapter with "
            "save_embedding_layers=True."
        )


def _stop_after_turn(model: Any, tokenizer: Any) -> None:
    """Stop generating at the token that follows a reply in the chat template."""
    if not model.can_generate() or not tokenizer.chat_template:
        return
    chat = [{"role": "user", "content": "Hello"}, {"role": "assistant", "content": _REPLY}]
    try:
        ending = tokenizer.apply_chat_template(chat, tokenize=False).partition(_REPLY)[2].strip()
    except Exception as error:  # a template can raise anything
        logger.warning("The end of a turn is unknown, because the chat template fails: %s", error)
        return
    stops = model.generation_config.eos_token_id
    if not isinstance(stops, list):
        stops = [] if stops is None else [stops]
    for token, token_id in tokenizer.get_added_vocab().items():
        if ending.startswith(token) and token_id not in stops:
            model.generation_config.eos_token_id = [*stops, token_id]
