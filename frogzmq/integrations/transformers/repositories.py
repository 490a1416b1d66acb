"""Reads the metadata of a model's directory or Hub repository, without downloading its weights."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path
from typing import Any

import huggingface_hub
import transformers
from huggingface_hub import HfApi, constants, errors, hf_hub_download, try_to_load_from_cache
from safetensors import SafetensorError, safe_open
from transformers import utils

from frogzmq.base.files import read_json, translate_disk_full_errors
from frogzmq.errors import ConfigError, FrogError

_PARALLEL_REQUESTS = 8
_WEIGHT_FILES = (  # in the order in which from_pretrained looks for them
    utils.SAFE_WEIGHTS_NAME,
    utils.SAFE_WEIGHTS_INDEX_NAME,
    utils.WEIGHTS_NAME,
    utils.WEIGHTS_INDEX_NAME,
)
# The heads to assume if a checkpoint's class is unknown. Most model types are published with their first one.
_USUAL_HEADS = ("ForImageTextToText", "ForSpeechSeq2Seq", "ForSeq2SeqLM", "ForMaskedLM", "ForCausalLM", "")
_HUB_PROBLEMS = {  # subclasses come first
    errors.GatedRepoError: "It is gated. Request access on its page on the Hub, and run `hf auth login`.",
    errors.RevisionNotFoundError: "The Hub has no such revision of it. Check the branch, tag or commit.",
    (errors.RepositoryNotFoundError, errors.HFValidationError): (
        "It is neither a directory nor a model on the Hugging Face Hub. Check the name. A private model "
        "needs `hf auth login`."
    ),
    (errors.LocalEntryNotFoundError, errors.OfflineModeIsEnabled, errors.DryRunError): (
        "It is not a directory, it is not completely in the Hugging Face cache, and the Hub did not supply "
        "it. Check the name and the connection, and that HF_HUB_OFFLINE is not set."
    ),
}


@contextmanager
def explaining_errors(failure: str, remedy: str = "") -> Iterator[None]:
    """Turn the errors of the Hugging Face libraries into a ``ConfigError`` that starts with ``failure``."""
    try:
        with translate_disk_full_errors(Path(constants.HF_HUB_CACHE)):
            yield
    except FrogError:
        raise
    except Exception as error:  # they have no common base class, and some depend on the HTTP library
        raise ConfigError(f"{failure}. {_describe(error)}\n{remedy}".rstrip()) from error


@contextmanager
def failing_on_rate_limits() -> Iterator[None]:
    """Make a rate limit an error. The Hub's client would wait for minutes, and for each file again."""

    def check(response: Any) -> None:
        if response.status_code == HTTPStatus.TOO_MANY_REQUESTS:
            huggingface_hub.utils.hf_raise_for_status(response)

    hooks = huggingface_hub.get_session().event_hooks["response"]
    hooks.append(check)
    try:
        yield
    finally:
        hooks.remove(check)


def _describe(error: BaseException) -> str:
    causes = [error]
    while cause := causes[-1].__cause__ or causes[-1].__context__:
        causes.append(cause)
    responses = [cause.response for cause in causes if isinstance(cause, errors.HfHubHTTPError)]
    if any(response.status_code == HTTPStatus.TOO_MANY_REQUESTS for response in responses):
        return (
            "The Hub has limited the number of requests (HTTP 429). Try again in five minutes. The limit is "
            "higher after `hf auth login`."
        )
    for kind, text in _HUB_PROBLEMS.items():
        if any(isinstance(cause, kind) for cause in causes):
            return text
    return " ".join(" ".join(str(error).splitlines()[:3]).split()) or type(error).__name__


def find_file(name: str, file: str, **hub_options: Any) -> Path:
    """Return a small file of a directory or a repository. It is downloaded if necessary."""
    if os.path.isdir(name) or Path(name).is_file():
        path = Path(name, hub_options.get("subfolder") or "", file)
        if not path.is_file():
            raise ConfigError(f"{name} has no {file}. Name a directory that has this file.")
        return path
    try:
        return Path(hf_hub_download(name, file, **hub_options))
    except errors.RemoteEntryNotFoundError:
        raise ConfigError(f"{name} has no {file}. Check that this is the right repository.") from None


def _first_file(name: str, files: Sequence[str], revision: str | None) -> str | None:
    """Return the first of ``files`` that a model has. If the Hub cannot answer, only the cache counts."""
    if os.path.exists(name):
        return next((file for file in files if Path(name, file).is_file()), None)
    for position, file in enumerate(files):
        try:  # Transformers' has_file() takes a redirect for "yes", and a rate limit for "no"
            huggingface_hub.get_hf_file_metadata(huggingface_hub.hf_hub_url(name, file, revision=revision))
        except errors.RemoteEntryNotFoundError:
            continue
        except Exception as error:
            for candidate in files[position:]:
                if isinstance(try_to_load_from_cache(name, candidate, revision=revision), str):
                    return candidate
            raise errors.LocalEntryNotFoundError(file) from error
        return file
    return None


def find_base(name: str, revision: str | None) -> str:
    """Return the base model if ``from_pretrained`` treats ``name`` as a PEFT adapter, or else ``name``."""
    found = _first_file(name, [utils.ADAPTER_CONFIG_NAME, utils.CONFIG_NAME], revision)
    if found != utils.ADAPTER_CONFIG_NAME or Path(name, utils.CONFIG_NAME).is_file():
        return name
    adapter = read_json(find_file(name, utils.ADAPTER_CONFIG_NAME, revision=revision), "adapter's config")
    if not (base := adapter.get("base_model_name_or_path")):
        raise ConfigError(f"{name} is an adapter that does not name its base model. Pass that model instead.")
    return str(base)


def read_config(name: str, *, trust_remote_code: bool = False, **hub_options: Any) -> Any:
    """Return a model's configuration. It has an ``auto_map`` only if the model's custom code is trusted."""
    fields, _ = transformers.PreTrainedConfig.get_config_dict(
        find_file(name, utils.CONFIG_NAME, **hub_options)
    )
    is_custom = "auto_map" in fields and fields.get("model_type") not in transformers.CONFIG_MAPPING
    if is_custom and not trust_remote_code:
        raise ConfigError(
            f"{name} contains Python code that must run to load it. If you trust that code, pass "
            "--trust-remote-code, or trust_remote_code=True in Python."
        )
    config = transformers.AutoConfig.from_pretrained(name, trust_remote_code=trust_remote_code, **hub_options)
    if not trust_remote_code:
        vars(config).pop("auto_map", None)
    return config


def stored_quantization(config: Any) -> dict[str, Any]:
    """Return the quantization options in a checkpoint's configuration, if any."""
    parts = (config, config.get_text_config(decoder=True))
    return next(filter(None, (getattr(part, "quantization_config", None) for part in parts)), {})


def saved_class(config: Any) -> Any:
    """Return the class that has saved a checkpoint, or the usual one for its model type if that is unknown.

    For custom code, it is an auto class whose ``from_pretrained`` needs ``trust_remote_code=True``.
    """
    saved = config.architectures or []
    auto_map = getattr(config, "auto_map", {})
    custom = [auto for auto in auto_map if auto.startswith("AutoModel")]
    # The saved class comes first, and then those with a head.
    custom.sort(key=lambda auto: (auto_map[auto].rpartition(".")[2] not in saved, auto == "AutoModel"))
    for name in (*custom, *saved):
        if hasattr(transformers, name):
            return getattr(transformers, name)
    for head in _USUAL_HEADS:
        classes = getattr(transformers, f"AutoModel{head}")._model_mapping
        if type(config) in classes:
            return classes[type(config)]
    raise ConfigError(f"Transformers has no class for {config.name_or_path}. Check its config.json.")


@dataclass(frozen=True)
class Shard:
    """A file of weights.

    Attributes:
        missing_bytes: Its size if it has yet to be downloaded, or else 0.
        dtypes: The safetensors dtypes of its tensors by name. A pickled file does not reveal any.
    """

    missing_bytes: int
    dtypes: dict[str, str]


def list_shards(name: str, config: Any, revision: str | None) -> list[Shard]:
    """Return the files of weights that ``from_pretrained`` would read."""
    explicit_file = getattr(config, "transformers_weights", None)
    files = [explicit_file] if explicit_file else _WEIGHT_FILES
    file = _first_file(name, files, revision)
    if file is None:
        raise ConfigError(
            f"Cannot find the weights of {name}, such as {files[0]}. Formats such as GGUF "
            "and ONNX are not supported."
        )
    shards = [file]
    if file.endswith(".json"):
        index = read_json(find_file(name, file, revision=revision), "index of weights")
        shards = sorted(set(index["weight_map"].values()))
    with ThreadPoolExecutor(_PARALLEL_REQUESTS) as pool:
        return list(pool.map(lambda shard: _read_shard(name, shard, revision), shards))


def _read_shard(name: str, file: str, revision: str | None) -> Shard:
    is_local = os.path.isdir(name)
    path = os.path.join(name, file) if is_local else try_to_load_from_cache(name, file, revision=revision)
    missing_bytes = 0
    if not isinstance(path, str):
        download = hf_hub_download(name, file, revision=revision, dry_run=True)
        missing_bytes = download.file_size if download.will_download else 0
    if not file.endswith(".safetensors"):
        dtypes = {}
    elif isinstance(path, str):
        dtypes = _read_dtypes(path)
    else:
        header = HfApi().parse_safetensors_file_metadata(name, file, revision=revision)
        dtypes = {key: tensor.dtype for key, tensor in header.tensors.items()}
    return Shard(missing_bytes, dict(sorted(dtypes.items())))


def _read_dtypes(path: str) -> dict[str, str]:
    try:
        with safe_open(path, "np") as file:
            return {key: file.get_slice(key).get_dtype() for key in file.keys()}  # noqa: SIM118 - not a dict
    except (OSError, SafetensorError) as error:
        raise ConfigError(
            f"{path} is incomplete or unreadable: {error}. Download or copy it again."
        ) from None
