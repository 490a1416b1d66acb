"""``--share hf:NAME``: ships a model from the Hugging Face cache and presents it to the job as cached.

What is shipped is a part of the model's directory in the cache, in the cache's own layout: ``refs/main``,
which names a commit, and ``snapshots/COMMIT/``. On a worker, the job gets a cache of its own, made of links.
"""

from __future__ import annotations

import os
import re
import shutil
import time
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import wait
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

from pydantic import BaseModel

from frogzmq.base.files import expand_path, explain_os_errors
from frogzmq.base.platform.files import create_link, home_dir, remove
from frogzmq.base.stored import StoredFormat
from frogzmq.errors import ConfigError
from frogzmq.fleet.remote.concurrency import in_background

PREFIX = "hf:"
OFFLINE_VARIABLE = "HF_HUB_OFFLINE"
_KERNELS_VARIABLE = "USE_HUB_KERNELS"
OFFLINE_NOTICE = (
    "Hugging Face libraries ran in offline mode, because a model is shared. They find the shared models and "
    "those cached on this machine. To allow downloads and uploads, add --env HF_HUB_OFFLINE=0."
)
LISTING_TIMEOUT_S = 5
RETRY_AFTER_S = 3600  # how long launches of a cached model skip the Hub after a failed request
_CHECKS = ".frogzmq"
_CACHE_OVERRIDES = ("HUGGINGFACE_HUB_CACHE", "TRANSFORMERS_CACHE", "SENTENCE_TRANSFORMERS_HOME")
_WORD = r"\w(?:[\w.-]*\w)?"
_NAME = re.compile(rf"((?:{_WORD}/)?{_WORD})(?:@({_WORD}(?:/{_WORD})*))?", re.ASCII)
_COMMIT = re.compile(r"[0-9a-f]{40}|[0-9a-f]{64}")
_SAFETENSORS = re.compile(r".*\.safetensors(\.index(\.\w+)?\.json)?")
_PICKLED = re.compile(r".*model.*\.bin(\.index(\.\w+)?\.json)?|.*\.(pt|pth|ckpt)")
_OTHER_FORMAT = re.compile(
    r"(.*/)?(onnx|openvino|coreml|original)/.*|.*\.(h5|msgpack|ot|onnx|onnx_data|gguf|tflite)(\.index\.json)?"
)
_VARIANT = re.compile(r"\.(fp16|bf16|fp32|non_ema)(?=[.-])")
_SHARD = re.compile(r"(.*)-\d+-of-(\d+)(\.\w+)")


@dataclass(frozen=True)
class CachedModel:
    """The files of one revision of a model in this machine's cache."""

    name: str  # as given to ``locate``; the key for ``prepare_cache``
    commit: str
    root: Path
    files: list[str]  # POSIX paths relative to ``root``; most are symlinks to the content


def cache_dir(env: Mapping[str, str]) -> Path:
    """Return the directory in which huggingface_hub caches models."""
    for variable, subdirectory in (
        ("HF_HUB_CACHE", ""),
        ("HUGGINGFACE_HUB_CACHE", ""),
        ("HF_HOME", "hub"),
        ("XDG_CACHE_HOME", "huggingface/hub"),
    ):
        if env.get(variable):
            return expand_path(env[variable], env, variable).absolute() / subdirectory
    return Path(home_dir(env), ".cache", "huggingface", "hub")


def _parse_name(name: str) -> tuple[str, str]:
    match = _NAME.fullmatch(name.removeprefix(PREFIX))
    if match is None or ".." in name or "--" in match[1]:
        raise ConfigError(
            f"{name!r} is not the name of a Hugging Face model. Write hf:OWNER/MODEL or "
            "hf:OWNER/MODEL@REVISION. To share a model in a local directory, omit hf:."
        )
    return match[1], match[2] or "main"


def _directory_name(repository: str) -> str:
    return f"models--{repository.replace('/', '--')}"


def _list_files(directory: Path) -> list[str]:
    """List the files below ``directory``, without dangling symlinks."""
    paths = (Path(parent, name) for parent, _, names in os.walk(directory) for name in names)
    return sorted(
        path.relative_to(directory).as_posix() for path in paths if path.is_file() or not path.is_symlink()
    )


# -------------------------------------------------------------------------------- the launching machine
def locate(name: str, env: Mapping[str, str], log: Callable[[str], None] | None = None) -> CachedModel:
    """Find ``OWNER/MODEL`` or ``OWNER/MODEL@REVISION`` in the cache, and download the files that it lacks.

    Libraries cache only the files that they read, so the Hub is asked for the model's files once per commit.
    If it cannot be reached but the weights are cached, ``log`` receives a warning.

    Raises:
        ConfigError: If the name is invalid, or the weights are not cached and cannot be downloaded.
    """
    repository, revision = _parse_name(name)
    root = cache_dir(env) / _directory_name(repository)
    log = log or (lambda _: None)
    commit, files = _cached(root, revision)
    check = _read_check(root, commit)
    is_complete = bool(check.files) and set(check.files) <= set(files)
    if not is_complete and not (_has_weights(files) and 0 <= time.time() - check.failed_at < RETRY_AFTER_S):
        try:
            check = _Check(files=_download(repository, commit or revision, files, env, log))
            is_complete = True
        except ConfigError as error:
            if not _has_weights(files):
                raise ConfigError(
                    f"The model {repository} is {'incomplete' if files else 'not'} in the Hugging Face cache "
                    f"{root.parent}, and cannot be downloaded: {error}"
                ) from None
            failed_at = time.time() if isinstance(error, _HubError) else 0
            check = _Check(files=check.files, failed_at=failed_at, error=str(error))
        _write_check(root, _cached(root, revision)[0], check)
        commit, files = _cached(root, revision)
    if not is_complete:
        log(_incompleteness(repository, files, check))
    if not files:
        raise ConfigError(f"The model {repository} has no files in {root}. Check the spelling of its name.")
    # .no_exist records the optional files that the model lacks, which saves requests if the job is online.
    paths = [f"snapshots/{commit}/{file}" for file in files]
    paths += [f".no_exist/{commit}/{file}" for file in _list_files(root / ".no_exist" / commit)]
    if revision != commit:
        paths.append(f"refs/{revision}")
    return CachedModel(name, commit, root, sorted(paths))


def _cached(root: Path, revision: str) -> tuple[str, list[str]]:
    """Return the commit that ``revision`` names in the cache, or "", and its cached files that are needed."""
    commit = revision
    if not _COMMIT.fullmatch(revision):
        with suppress(OSError, ValueError):
            commit = (root / "refs" / revision).read_text("utf-8").strip()
    if not _COMMIT.fullmatch(commit):
        return "", []
    cached = _list_files(root / "snapshots" / commit)
    return commit, sorted({*needed_files(cached), *set(cached).intersection(_read_check(root, commit).files)})


class _Check(BaseModel, defer_build=True):
    """The outcome of comparing a cached commit with the Hub. It is stored in the model's cache directory."""

    files: list[str] = []  # those of the complete model, if they are known
    failed_at: float = 0
    error: str = ""


_CHECK = StoredFormat(
    _Check,
    "list of a model's files",
    remedy="The Hub is asked again.",
    is_private=False,
    uses_python_json=True,
)


class _HubError(ConfigError):
    """A request to the Hub has failed."""


def _read_check(root: Path, commit: str) -> _Check:
    return _CHECK.read_or_report(root / _CHECKS / f"{commit}.json") or _Check()


def _write_check(root: Path, commit: str, check: _Check) -> None:
    with suppress(ConfigError, OSError):  # the cache may be read-only
        (root / _CHECKS).mkdir(exist_ok=True)
        _CHECK.write(root / _CHECKS / f"{commit}.json", check)


def _incompleteness(repository: str, files: list[str], check: _Check) -> str:
    state = "may lack files that were never loaded here, such as a tokenizer or a processor"
    if missing := set(check.files) - set(files):
        state = f"lacks {', '.join(sorted(missing))}"
    return (
        f"warning: The cached copy of {repository} is shipped as it is, and {state}. It cannot be completed "
        f"from the Hub: {check.error}"
    )


def needed_files(files: Iterable[str]) -> list[str]:
    """Keep one format of each set of weights: safetensors, or else PyTorch's, or else whatever there is."""
    files = list(files)
    for_torch = [file for file in files if not _OTHER_FORMAT.fullmatch(file)]
    if not any(map(_is_torch_weights, for_torch)):
        return files
    converted = {PurePosixPath(file).parent for file in for_torch if _SAFETENSORS.fullmatch(file)}
    has_index = "model.safetensors.index.json" in files

    def is_duplicate(path: PurePosixPath) -> bool:
        if path.name.startswith("consolidated"):  # the same weights in the publisher's own layout
            return has_index and path.suffix != ".json"
        is_checkpoint = "model" in path.name or path.suffix == ".ckpt"  # not an extra head or a voice
        return path.parent in converted and is_checkpoint and bool(_PICKLED.fullmatch(path.name))

    return [file for file in for_torch if not is_duplicate(PurePosixPath(file))]


def _is_torch_weights(file: str) -> bool:
    return not file.endswith(".json") and bool(_SAFETENSORS.fullmatch(file) or _PICKLED.fullmatch(file))


def _has_weights(files: list[str]) -> bool:
    """Whether there are weights, with all their shards. An interrupted download leaves some out."""
    weights = [file for file in files if _is_torch_weights(file) or _OTHER_FORMAT.fullmatch(file)]
    shards = [(match[1], int(match[2]), match[3]) for file in weights if (match := _SHARD.fullmatch(file))]
    return bool(weights) and all(shards.count(shard) >= shard[1] for shard in set(shards))


def _download(
    repository: str, revision: str, cached: list[str], env: Mapping[str, str], log: Callable[[str], None]
) -> list[str]:
    """Download the files that ``cached`` lacks, and return those of the complete model."""
    if _is_offline(env):
        raise ConfigError(f"{OFFLINE_VARIABLE} is set. Unset it to allow the download.")
    try:
        import huggingface_hub
    except ImportError:
        raise ConfigError(
            "huggingface_hub is not installed. Run `pip install huggingface_hub` and try again."
        ) from None
    api = huggingface_hub.HfApi(endpoint=env.get("HF_ENDPOINT"), token=env.get("HF_TOKEN"))
    try:
        # A launch that can do without the Hub must not wait for its retries.
        timeout_s = LISTING_TIMEOUT_S if _has_weights(cached) else None
        listing = in_background(lambda: api.list_repo_files(repository, revision=revision))
        if not wait([listing], timeout_s).done:
            raise TimeoutError(f"There was no answer within {timeout_s} s")
        files = _files_to_download(repository, listing.result(), cached)
        if missing := [file for file in files if file not in cached]:
            log(f"Downloading {len(missing)} of the files of {repository} into the Hugging Face cache.")
            patterns = [re.sub(r"[*?[]", r"[\g<0>]", file) for file in missing]
            api.snapshot_download(
                repository, revision=revision, cache_dir=cache_dir(env), allow_patterns=patterns
            )
        return sorted({*files, *cached})
    except ConfigError:
        raise
    except Exception as error:  # the types depend on the HTTP library of huggingface_hub's version
        reason = " ".join(str(error).split()).rstrip(".") or type(error).__name__
        raise _HubError(
            f"{reason}. Check the name and the connection. A private or gated model needs `hf auth login`."
        ) from None


def _is_offline(env: Mapping[str, str]) -> bool:
    return env.get(OFFLINE_VARIABLE, "").upper() in ("1", "ON", "YES", "TRUE")


def _files_to_download(repository: str, available: list[str], cached: list[str]) -> list[str]:
    files = [file for file in needed_files(available) if not file.startswith("runs/")]
    if _has_weights(cached):  # do not download the same weights in a second format
        pickled = {
            PurePosixPath(file).parent for file in cached if _PICKLED.fullmatch(file) and "model" in file
        }
        files = [f for f in files if not (_SAFETENSORS.fullmatch(f) and PurePosixPath(f).parent in pickled)]
        files = [file for file in files if not _OTHER_FORMAT.fullmatch(file)]
    other_weights = [file for file in files if _OTHER_FORMAT.fullmatch(file)]
    if len(other_weights) > 1 and not any(map(_is_torch_weights, files)):
        raise ConfigError(
            f"it has several weight files, and none for PyTorch. Choose one: hf download {repository} FILE"
        )
    standard = {PurePosixPath(f).parent for f in files if _is_torch_weights(f) and not _VARIANT.search(f)}
    return [file for file in files if not (_VARIANT.search(file) and PurePosixPath(file).parent in standard)]


# ------------------------------------------------------------------------------------------- the worker
def prepare_cache(cache: Path, models: Mapping[str, Path], env: Mapping[str, str]) -> dict[str, str]:
    """Create a job's own Hugging Face cache, and return the environment variables that select it.

    The cache links to the shared models and to the models that this machine's owner has cached. Its
    directories are real, so nothing that the job downloads ends up in a checkout or in the owner's cache.

    The job runs in offline mode unless ``env`` sets ``HF_HUB_OFFLINE``. Otherwise every load would wait for
    the Hub, and would download the model again if it has a newer commit. On a GPU, Transformers also loads
    kernels from the Hub, and raises offline if one is not cached. Those are off unless ``env`` enables them.

    Args:
        cache: A directory for this job only. Calling this function again updates it.
        models: Maps each name to a checkout of its ``CachedModel.files``.
        env: The job's other environment variables.

    Raises:
        ConfigError: If a name is invalid or the cache cannot be written.
    """
    if not models:
        return {}
    cache = cache.absolute()
    with explain_os_errors(f"Cannot create the job's Hugging Face cache in {cache}", cache):
        if cache_dir(env) != cache:
            for source in (*cache_dir(env).glob("models--*"), *cache_dir(env).glob("kernels--*")):
                with suppress(OSError):  # for example, another user's model in a shared cache
                    _mirror(source, cache / source.name, may_copy=False)
        for name, checkout in models.items():
            _mirror(checkout.absolute(), cache / _directory_name(_parse_name(name)[0]), may_copy=True)
    variables = {name: os.fspath(cache) for name in ("HF_HUB_CACHE", *filter(env.get, _CACHE_OVERRIDES))}
    variables[OFFLINE_VARIABLE] = env.get(OFFLINE_VARIABLE) or "1"
    if _is_offline(variables):
        variables[_KERNELS_VARIABLE] = env.get(_KERNELS_VARIABLE) or "0"
    return variables


def _mirror(source: Path, target: Path, *, may_copy: bool) -> None:
    for part in ("snapshots", ".no_exist", "refs"):
        for file in _list_files(source / part):
            original, path = source / part / file, target / part / file
            path.parent.mkdir(parents=True, exist_ok=True)
            remove(path)
            if part == "snapshots":
                _link(original, path, may_copy)
            else:  # tiny, and huggingface_hub may write to them
                shutil.copyfile(original, path)


def _link(original: Path, path: Path, may_copy: bool) -> None:
    try:
        create_link(path, original)
    except OSError:  # Windows allows symlinks only in developer mode
        try:
            os.link(original.resolve(), path)
        except OSError:
            if not may_copy:
                raise
            shutil.copyfile(original, path)
