"""The files that weights are streamed from, and what happens if they change."""

import json
import os
import sys

import pytest
import torch
from safetensors.torch import load_file, save_file
from support.frameworks.streamed import BLOCK_BYTES, BLOCKS, backward_pass, load_streamed, make_model
from support.storage.faulty_disk import FaultyDisk

from frogzmq.base.platform import files
from frogzmq.errors import ConfigError, IntegrityError, StoreFull
from frogzmq.streaming import files as weight_files
from frogzmq.streaming.checkpoint import SafetensorsCheckpoint
from frogzmq.streaming.files import OffloadFile
from frogzmq.streaming.placement import Tier


@pytest.fixture(autouse=True)
def temporary_directory_counts_as_a_disk(monkeypatch):
    monkeypatch.setattr(weight_files, "is_memory_backed", lambda path: path.name == "tmpfs")


def pad_header(path, padding):
    data = path.read_bytes()
    length = int.from_bytes(data[:8], "little")
    header = data[8 : 8 + length] + b" " * padding
    path.write_bytes(len(header).to_bytes(8, "little") + header + data[8 + length :])


@pytest.mark.parametrize("padding", [0, 1, 2, 4091])
def test_tensors_equal_those_of_the_safetensors_library(tmp_path, padding):
    values = torch.randn(3, 1000)
    dtypes = [torch.bool, torch.uint8, torch.int64, torch.bfloat16, torch.float32, torch.float8_e4m3fn]
    tensors = {str(dtype): values.to(dtype) for dtype in dtypes}
    path = tmp_path / "model.safetensors"
    save_file(tensors | {"scalar": torch.tensor(2.0), "empty": torch.ones(0, 3)}, path, {"format": "pt"})
    expected = {name: each.clone() for name, each in load_file(path).items()}
    pad_header(path, padding)
    checkpoint = SafetensorsCheckpoint([str(path)])
    assert checkpoint.tensors.keys() == expected.keys()
    for name, stored in checkpoint.tensors.items():
        tensor = stored[...]
        assert (tensor.dtype, tensor.shape) == (expected[name].dtype, expected[name].shape)
        assert stored.get_shape() == list(tensor.shape)
        assert torch.equal(tensor.double(), expected[name].double())
        assert tensor.data_ptr() % tensor.element_size() == 0


def test_reads_that_return_a_page_at_a_time_are_completed(path, monkeypatch):
    read = files.read_into
    monkeypatch.setattr(files, "read_into", lambda fd, buffer, offset: read(fd, buffer[:4096], offset))
    torch.testing.assert_close(backward_pass(load_streamed(path)), backward_pass(make_model()))


@pytest.mark.parametrize(
    ("convert", "is_copied"),
    [
        (lambda tensor: tensor.to(torch.float32).contiguous(), False),
        (lambda tensor: tensor[len(tensor) // 2 :], False),
        (lambda tensor: tensor.double(), True),
        (lambda tensor: tensor.neg_(), True),
        (lambda tensor: tensor.t(), True),
    ],
    ids=["unchanged", "split", "cast", "modified in place", "transposed"],
)
def test_only_converted_weights_are_copied(path, tmp_path, convert, is_copied):
    offload = OffloadFile(tmp_path / "offload")
    model = load_streamed(path, [Tier.DISK, Tier.RAM], convert=convert, offload=offload)
    for name, expected in make_model().state_dict().items():
        assert torch.equal(model.get_parameter(name), convert(expected))
    assert offload.directory.exists() == is_copied
    assert (offload.size >= BLOCKS // 2 * BLOCK_BYTES) == is_copied
    assert offload.size < 1.5 * BLOCKS * BLOCK_BYTES  # the blocks in RAM are not written


def overwrite(path):
    with path.open("r+b") as file:
        file.seek(path.stat().st_size // 2)
        file.write(bytes(BLOCK_BYTES))
    os.utime(path, (1, 1))  # a file system's clock may not have advanced since the file was created


def replace(path):
    (new := path.with_name("new")).write_bytes(b"")
    files.replace(new, path)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (overwrite, "was modified"),
        (lambda path: os.truncate(path, path.stat().st_size // 2), "was truncated"),
        (files.remove, "was deleted or replaced"),
        pytest.param(
            replace,
            "was deleted or replaced",
            marks=pytest.mark.skipif(
                sys.platform == "win32", reason="Windows refuses to replace an open file"
            ),
        ),
    ],
)
def test_file_that_changes_during_training_raises_an_error(path, change, message):
    model = load_streamed(path)
    backward_pass(model)
    change(path)
    for _ in range(2):
        with pytest.raises(IntegrityError, match=f"model.safetensors {message} .* Restore the file"):
            backward_pass(model)


def test_file_may_be_touched_and_renamed(path):
    model = load_streamed(path)
    os.utime(path, (1, 1))
    path.rename(path.with_name("moved"))
    torch.testing.assert_close(backward_pass(model), backward_pass(make_model()))


def test_file_that_changes_while_it_is_loaded_raises_an_error(path):
    checkpoint = SafetensorsCheckpoint([str(path)])
    overwrite(path)
    with pytest.raises(IntegrityError, match="was modified"):
        checkpoint.tensors["blocks.0.up.weight"][...]


def with_header(header):
    text = json.dumps(header).encode()
    return lambda _: len(text).to_bytes(8, "little") + text + bytes(64)


@pytest.mark.parametrize(
    "damage",
    [
        lambda data: data[:-1],
        lambda data: data[:100],
        lambda data: b"",
        lambda data: b"version https://git-lfs.github.com/spec/v1\n",
        with_header([]),
        with_header({"a": {"dtype": "F32", "shape": [3], "data_offsets": [0, 8]}}),
    ],
)
def test_damaged_checkpoint_is_refused(path, damage):
    path.write_bytes(damage(path.read_bytes()))
    with pytest.raises(ConfigError, match="model.safetensors is incomplete.* Download or copy it again"):
        SafetensorsCheckpoint([str(path)])


def test_unknown_dtype_is_named_and_not_reported_as_damage(path):
    path.write_bytes(with_header({"a": {"dtype": "F4", "shape": [2], "data_offsets": [0, 1]}})(b""))
    with pytest.raises(ConfigError, match="model.safetensors, because a has the dtype F4"):
        SafetensorsCheckpoint([str(path)])


def test_missing_shard_is_refused(path):
    with pytest.raises(ConfigError, match="Cannot read .*missing.safetensors"):
        SafetensorsCheckpoint([str(path), str(path.with_name("missing.safetensors"))])


def test_full_disk_names_the_remedies(path):
    disk = FaultyDisk()
    disk.free_bytes = 3 * BLOCK_BYTES
    with disk.active(), pytest.raises(StoreFull, match="is full .* Free up space .* offload_folder="):
        load_streamed(path, convert=torch.Tensor.double)


def test_offload_folder_in_ram_is_refused(path, tmp_path):
    with pytest.raises(ConfigError, match="itself in RAM. To use another disk, pass offload_folder="):
        load_streamed(
            path,
            convert=torch.Tensor.double,
            offload=OffloadFile(tmp_path / "tmpfs"),
        )
