"""``--share hf:NAME``, with a tiny fake cache and without a network."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest

from frogzmq.errors import ConfigError
from frogzmq.fleet.remote import huggingface

COMMIT, OTHER_COMMIT = "a" * 40, "b" * 40
MODEL = ["config.json", "model.safetensors", "tokenizer.json"]


def cache_model(cache: Path, name: str, files: list[str], commit: str = COMMIT, ref: str = "main") -> None:
    root = cache / f"models--{name.replace('/', '--')}"
    for directory in ("refs", "blobs"):
        (root / directory).mkdir(parents=True, exist_ok=True)
    (root / "refs" / ref).write_text(commit)
    for file in files:
        blob, path = root / "blobs" / f"{commit}{file.replace('/', '-')}", root / "snapshots" / commit / file
        blob.write_text(f'{{"origin": "{name} {commit[0]}"}}')
        path.parent.mkdir(parents=True, exist_ok=True)
        path.unlink(missing_ok=True)
        path.symlink_to(os.path.relpath(blob, path.parent))


def snapshot(model: huggingface.CachedModel) -> list[str]:
    return [file.split("/", 2)[2] for file in model.files if file.startswith("snapshots/")]


@pytest.fixture(autouse=True)
def no_hub(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "huggingface_hub", None)


def fake_hub(monkeypatch: pytest.MonkeyPatch, available: list[str] | Exception) -> None:
    def list_repo_files(name: str, revision: str) -> list[str]:
        if isinstance(available, Exception):
            raise available
        return available

    def download(name: str, revision: str, cache_dir: Path, allow_patterns: list[str]) -> None:
        cache_model(cache_dir, name, allow_patterns)

    api = SimpleNamespace(list_repo_files=list_repo_files, snapshot_download=download)
    monkeypatch.setitem(sys.modules, "huggingface_hub", SimpleNamespace(HfApi=lambda **_: api))


@pytest.mark.parametrize(
    ("variable", "below"),
    [("HF_HUB_CACHE", ""), ("HF_HOME", "hub"), ("HOME", ".cache/huggingface/hub")],
)
def test_only_the_named_revision_is_shipped_in_one_format(tmp_path: Path, variable: str, below: str) -> None:
    cache_model(tmp_path / below, "org/tiny", [*MODEL, "pytorch_model.bin", "onnx/model.onnx", "tf_model.h5"])
    cache_model(tmp_path / below, "org/tiny", MODEL, OTHER_COMMIT, "v2")
    env = {variable: os.fspath(tmp_path)}
    model = huggingface.locate("org/tiny", env)
    assert model.files == ["refs/main", *(f"snapshots/{COMMIT}/{file}" for file in MODEL)]
    assert all((model.root / file).is_file() for file in model.files)
    assert huggingface.locate("org/tiny@v2", env).commit == OTHER_COMMIT


@pytest.mark.parametrize(
    ("needed", "others"),
    [
        (MODEL, ["pytorch_model.bin", "flax_model.msgpack", "original/consolidated.00.pth", "runs/events"]),
        (["pytorch_model.bin"], ["tf_model.h5", "onnx/config.json"]),
        (["2_Dense/pytorch_model.bin", "model.safetensors"], ["pytorch_model.bin.index.json"]),
        (["model-1-of-1.safetensors", "model.safetensors.index.json"], ["consolidated.safetensors"]),
        (["unet/model.safetensors", "vae/model.fp16.safetensors"], ["unet/model.fp16.safetensors"]),
    ],
)
def test_a_missing_model_is_downloaded_in_one_format(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, needed: list[str], others: list[str]
) -> None:
    fake_hub(monkeypatch, needed + others)
    model = huggingface.locate("tiny", {"HF_HUB_CACHE": os.fspath(tmp_path)})
    assert snapshot(model) == needed
    assert len(list((model.root / "blobs").iterdir())) == len(needed)


@pytest.mark.parametrize("missing", ["model-00002-of-00002.safetensors", "tokenizer.json"])
def test_an_incomplete_model_is_completed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, missing: str
) -> None:
    files = ["config.json", *(f"model-0000{i}-of-00002.safetensors" for i in (1, 2)), "tokenizer.json"]
    cache_model(tmp_path, "tiny", [file for file in files if file != missing])
    fake_hub(monkeypatch, files)
    assert snapshot(huggingface.locate("tiny", {"HF_HUB_CACHE": os.fspath(tmp_path)})) == files


def test_a_model_that_one_library_cached_is_completed_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    env, warnings = {"HF_HUB_CACHE": os.fspath(tmp_path)}, []
    cached, others = (
        ["config.json", "pytorch_model.bin", "tokenizer.json"],
        ["1_Pooling/config.json", "modules.json"],
    )
    cache_model(tmp_path, "tiny", cached)
    fake_hub(monkeypatch, [*cached, *others, "model.safetensors", "onnx/model.onnx"])
    assert snapshot(huggingface.locate("tiny", env)) == sorted(cached + others)
    fake_hub(monkeypatch, RuntimeError("No connection"))
    model = huggingface.locate("tiny", env, warnings.append)
    assert (snapshot(model), warnings) == (sorted(cached + others), [])
    (model.root / "snapshots" / COMMIT / "modules.json").unlink()
    huggingface.locate("tiny", env, warnings.append)
    assert "lacks modules.json" in warnings[0]


def test_cached_weights_in_another_format_stay(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cache_model(tmp_path, "tiny", ["onnx/model.onnx"])
    fake_hub(monkeypatch, [*MODEL, "onnx/model.onnx", "onnx/model_int8.onnx"])
    model = huggingface.locate("tiny", {"HF_HUB_CACHE": os.fspath(tmp_path)})
    assert snapshot(model) == sorted([*MODEL, "onnx/model.onnx"])


def test_without_the_hub_the_cached_files_are_shipped_with_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    env, warnings = {"HF_HUB_CACHE": os.fspath(tmp_path)}, []
    cache_model(tmp_path, "tiny", MODEL[:2])
    answer = threading.Event()
    api = SimpleNamespace(list_repo_files=lambda *_, **__: answer.wait())
    monkeypatch.setitem(sys.modules, "huggingface_hub", SimpleNamespace(HfApi=lambda **_: api))
    with monkeypatch.context() as patch:
        patch.setattr(huggingface, "LISTING_TIMEOUT_S", 0)
        assert snapshot(huggingface.locate("tiny", env, warnings.append)) == MODEL[:2]
    answer.set()
    fake_hub(monkeypatch, MODEL)
    assert snapshot(huggingface.locate("tiny", env, warnings.append)) == MODEL[:2]  # the Hub is not asked
    assert ["such as a tokenizer" in text and "no answer" in text for text in warnings] == [True, True]
    monkeypatch.setattr(huggingface, "RETRY_AFTER_S", 0)
    assert snapshot(huggingface.locate("tiny", env)) == MODEL


def test_errors_explain_how_to_get_the_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    env = {"HF_HUB_CACHE": os.fspath(tmp_path)}
    with pytest.raises(ConfigError, match="not in the Hugging Face cache.*pip install huggingface_hub"):
        huggingface.locate("org/tiny", env)
    with pytest.raises(ConfigError, match="HF_HUB_OFFLINE is set"):
        huggingface.locate("org/tiny", env | {"HF_HUB_OFFLINE": "1"})
    fake_hub(monkeypatch, RuntimeError("401 Client Error.\n"))
    with pytest.raises(ConfigError, match="401 Client Error. .*hf auth login"):
        huggingface.locate("org/tiny", env)
    fake_hub(monkeypatch, ["q4.gguf", "q8.gguf"])
    with pytest.raises(ConfigError, match="hf download org/tiny FILE"):
        huggingface.locate("org/tiny", env)


@pytest.mark.parametrize("name", ["", "./model", "/a/b", "a/b/c", "a@../b", "a--b", "https://host/a/b"])
def test_invalid_names_are_refused_on_both_sides(tmp_path: Path, name: str) -> None:
    env = {"HF_HUB_CACHE": os.fspath(tmp_path)}
    with pytest.raises(ConfigError, match="hf:OWNER/MODEL"):
        huggingface.locate(name, env)
    with pytest.raises(ConfigError, match="hf:OWNER/MODEL"):
        huggingface.prepare_cache(tmp_path / "job", {name: tmp_path}, env)


@pytest.mark.integration
def test_a_job_finds_the_shared_and_the_owners_models_offline(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delitem(sys.modules, "huggingface_hub")
    pytest.importorskip("huggingface_hub")
    cache_model(tmp_path / "laptop", "org/tiny", MODEL)
    cache_model(tmp_path / "owner", "org/tiny", MODEL, OTHER_COMMIT)
    cache_model(tmp_path / "owner", "org/own", MODEL, OTHER_COMMIT)
    model = huggingface.locate("org/tiny", {"HF_HUB_CACHE": os.fspath(tmp_path / "laptop")})
    for file in model.files:
        (tmp_path / "checkout" / file).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(model.root / file, tmp_path / "checkout" / file)
    shutil.rmtree(tmp_path / "laptop")

    env = {"HF_HUB_CACHE": os.fspath(tmp_path / "owner"), "HF_HOME": os.fspath(tmp_path / "home")}
    models = {"org/tiny": tmp_path / "checkout"}
    online = huggingface.prepare_cache(tmp_path / "job", models, env | {"HF_HUB_OFFLINE": "0"})
    variables = huggingface.prepare_cache(tmp_path / "job", models, env)  # again, as after a pause
    assert (online["HF_HUB_OFFLINE"], variables["HF_HUB_OFFLINE"]) == ("0", "1")
    assert (online.get("USE_HUB_KERNELS"), variables["USE_HUB_KERNELS"]) == (None, "0")
    chosen = huggingface.prepare_cache(tmp_path / "job", models, env | {"USE_HUB_KERNELS": "1"})
    assert chosen["USE_HUB_KERNELS"] == "1"
    script = (
        "import os, huggingface_hub as hub\n"
        "for name in 'org/tiny', 'org/own':\n"
        "    print(os.path.realpath(hub.hf_hub_download(name, 'model.safetensors')))"
    )
    output = subprocess.check_output([sys.executable, "-c", script], env=env | variables, text=True)
    origins = [Path(line).relative_to(tmp_path.resolve()).parts[0] for line in output.splitlines()]
    assert origins == ["checkout", "owner"]
    assert (tmp_path / "owner/models--org--tiny/refs/main").read_text() == OTHER_COMMIT
    assert not any(path.is_symlink() for path in (tmp_path / "job").rglob("*") if path.is_dir())
