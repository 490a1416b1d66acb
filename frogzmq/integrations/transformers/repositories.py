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
import torch
import transformers
from huggingface_hub import HfApi, constants, errors, hf_hub_download, try_to_load_from_cache
from transformers import utils
from transformers.modeling_utils import str_to_torch_dtype

from frogzmq.errors import ConfigError, FrogError
from frogzmq.files import read_json, translate_disk_full_errors
from frogzmq.streaming.checkpoint import SafetensorsCheckpoint

_PARALLEL_REQUESTS = 8
_WEIGHT_FILES = (  # in the order in which from_pretrained looks for them
    utils.SAFE_WEIGHTS_NAME,
    utils.SAFE_WEIGHTS_INDEX_NAME,
    utils.WEIGHTS_NAME,
    utils.WEIGHTS_INDEX_NAME,
)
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
    responses = [each.response for each in causes if isinstance(each, errors.HfHubHTTPError)]
    if any(response.status_code == HTTPStatus.TOO_MANY_REQUESTS for response in responses):
        return (
            "The Hub has limited the number of requests (HTTP 429). Try again in five minutes. The limit is "
            "higher after `hf auth login`."
        )
    for kind, text in _HUB_PROBLEMS.items():
        if any(isinstance(each, kind) for each in causes):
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


def read_config(name: str, *, trust_remote_code: bool = False, **hub_options: Any) -> Any:
    """Return a model's configuration. Transformers' own error would not mention that the file is missing."""
    find_file(name, utils.CONFIG_NAME, **hub_options)
    return transformers.AutoConfig.from_pretrained(name, trust_remote_code=trust_remote_code, **hub_options)


def saved_class(config: Any) -> Any:
    """Return the class that has saved a checkpoint, or one without a head if Transformers lacks it."""
    classes = (getattr(transformers, each, None) for each in config.architectures or ())
    return next(filter(None, classes), transformers.AutoModel)


@dataclass(frozen=True)
class Shard:
    """A file of weights.

    Attributes:
        missing_bytes: Its size if it has yet to be downloaded, or else 0.
        dtypes: The dtypes of its tensors by name. A pickled file does not reveal any.
    """

    missing_bytes: int
    dtypes: dict[str, torch.dtype]


def list_shards(name: str, revision: str | None) -> list[Shard]:
    """Return the files of weights that ``from_pretrained`` would read."""
    file = _first_file(name, _WEIGHT_FILES, revision)
    if file is None:
        raise ConfigError(
            f"Cannot find the weights of {name}, such as {utils.SAFE_WEIGHTS_NAME}. Formats such as GGUF "
            "and ONNX are not supported."
        )
    shards = [file]
    if file.endswith(".json"):
        index = read_json(find_file(name, file, revision=revision), "index of weights")
        shards = sorted(set(index["weight_map"].values()))
    with ThreadPoolExecutor(_PARALLEL_REQUESTS) as pool:
        return list(pool.map(lambda each: _read_shard(name, each, revision), shards))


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
        dtypes = {key: each.get_dtype() for key, each in SafetensorsCheckpoint([path]).tensors.items()}
    else:
        header = HfApi().parse_safetensors_file_metadata(name, file, revision=revision)
        dtypes = {key: each.dtype for key, each in header.tensors.items()}
    return Shard(missing_bytes, {key: str_to_torch_dtype[dtypes[key]] for key in sorted(dtypes)})
