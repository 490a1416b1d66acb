"""States as store content, and their export as safetensors."""

from __future__ import annotations

import pytest
import torch
from safetensors import safe_open
from safetensors.torch import load_file

from frogzmq.devices.conversion import read_bytes
from frogzmq.errors import ConfigError, IntegrityError, WireError
from frogzmq.fabric.store import states
from frogzmq.fabric.wire.content import build_manifest, parse_manifest
from frogzmq.fabric.wire.team import Position
from frogzmq.team.state.content import Content


def reader(content):
    return {digest: chunk.data.tobytes() for digest, chunk in content.chunks.items()}.get


def export(path, value, *keys):
    content = Content.copy_of(Position(), value)
    tensors = states.named_tensors(content.manifest, *keys)
    states.write_safetensors(path, tensors, reader(content), metadata={"step": "7"})


def test_a_state_survives_the_conversion_to_content():
    value = {"large": torch.randn(300_000), "zeros": torch.zeros(400_000), "text": "x" * 600_000}
    content = Content.copy_of(Position(step=3), value)
    manifest, chunks = states.to_content(content.manifest)
    assert len(manifest.index) == 2
    assert dict(manifest.data) == {digest: len(chunk.data) for digest, chunk in content.chunks.items()}
    received = parse_manifest(chunks[manifest.digest], chunks.__getitem__)
    index = b"".join(chunks[ref.digest] for ref in received.index)
    assert states.from_content(received, index) == content.manifest


def test_content_that_is_not_a_consistent_state_is_refused():
    manifest, chunks = states.to_content(Content.copy_of(Position(), {"a": torch.ones(3)}).manifest)
    index = chunks[manifest.index[0].digest]
    with pytest.raises(WireError, match="does not list"):
        states.from_content(build_manifest("state", manifest.index, [])[0], index)
    with pytest.raises(WireError, match="is a file"):
        states.from_content(build_manifest("file", manifest.index, manifest.data)[0], index)
    with pytest.raises(WireError, match="not a valid manifest of a state"):
        states.from_content(manifest, b"{}")


def test_the_safetensors_library_reads_an_export(tmp_path):
    tied = torch.randn(700, 300)
    value = {
        "odd": torch.tensor([True, False, True]),
        "embedding": tied,
        "head": tied,
        "transposed": tied.t(),
        "empty": torch.empty(0, 4),
        "größe": torch.tensor(5),
    }
    for name in ("bfloat16", "float16", "float64", "int8", "uint8", "int16", "int32", "float8_e4m3fn"):
        value[name] = (torch.rand(3, 5) * 100).to(getattr(torch, name))
    export(tmp_path / "out", {"model": value, "optimizer": {"step": torch.ones(1)}}, "model")
    loaded = load_file(tmp_path / "out")
    assert loaded.keys() == value.keys()
    for name, tensor in value.items():
        assert (loaded[name].dtype, loaded[name].shape) == (tensor.dtype, tensor.shape)
        assert read_bytes(loaded[name]).tobytes() == read_bytes(tensor).tobytes()
    with safe_open(tmp_path / "out", "pt") as file:
        assert file.metadata() == {"format": "pt", "step": "7"}


def test_nested_keys_are_joined_with_dots(tmp_path):
    export(tmp_path / "out", {"net": torch.nn.Linear(2, 2).state_dict(), 0: [1.5, torch.ones(1).numpy()]})
    assert load_file(tmp_path / "out").keys() == {"net.weight", "net.bias", "0.1"}
    with pytest.raises(ConfigError, match=r"both be named a\.b"):
        export(tmp_path / "out", {"a.b": torch.ones(1), "a": {"b": torch.ones(1)}})


def test_a_failed_export_keeps_the_previous_file(tmp_path):
    path = tmp_path / "out"
    path.write_bytes(b"previous")
    manifest = Content.copy_of(Position(), {"weight": torch.ones(3)}).manifest
    with pytest.raises(IntegrityError, match="of weight is missing"):
        states.write_safetensors(path, states.named_tensors(manifest), {}.get)
    with pytest.raises(ConfigError, match="complex128, which safetensors does not support"):
        export(path, {"weight": torch.ones(3, dtype=torch.complex128)})
    with pytest.raises(ConfigError, match="Cannot write"):
        export(tmp_path / "missing" / "out", {"weight": torch.ones(3)})
    assert list(tmp_path.iterdir()) == [path]
    assert path.read_bytes() == b"previous"
