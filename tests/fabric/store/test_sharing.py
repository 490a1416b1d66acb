"""``frogzmq store`` and ``frogzmq.store.put`` and ``get``, with real peers on loopback."""

from __future__ import annotations

import importlib
import json
import os
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from support.cli.commands import frogzmq as command
from support.peers.processes import ROOT, Fleet
from support.storage.stores import noise, read_tree, write_tree
from typer.testing import CliRunner

import frogzmq
from frogzmq.cli import progress
from frogzmq.cli.main import app
from frogzmq.fabric.client.downloads import download
from frogzmq.fabric.client.store import StoreClient
from frogzmq.fabric.runtime.directories import is_listening
from frogzmq.fabric.store.disk import Store

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def machines(tmp_path_factory):
    """The runtime directories of two connected peers. The second has its own store settings."""
    with Fleet(tmp_path_factory.mktemp("fleet")) as fleet:
        first = fleet.start(name="first")
        config = 'store_dir = "elsewhere"\nstore_bytes = "8MiB"'
        second = fleet.start(name="second", config=config, paired_with=first)
        second.wait_for(lambda snapshot: any(row["state"] == "up" for row in snapshot["peers"]))
        yield first.runtime_dir, second.runtime_dir


@pytest.fixture
def files(tmp_path):
    """Content that no other test uses."""
    return {"big": noise(1_300_000, tmp_path), "sub/small": noise(100, tmp_path), "empty": b""}


@pytest.fixture
def on(monkeypatch):
    """Return a function that selects the machine on which the Python API runs."""
    return lambda runtime_dir: monkeypatch.setenv("FROGZMQ_RUNTIME_DIR", str(runtime_dir))


def add(runtime_dir, path, *options):
    output = command(runtime_dir, "store", "add", str(path), *options)
    assert len(output) == 65  # only the digest
    return output.strip()


def listed(runtime_dir, digest, *options):
    rows = json.loads(command(runtime_dir, "store", "list", "--json", *options))
    return next((row for row in rows if row["digest"] == digest), None)


def test_share_fetch_and_manage_a_directory(machines, tmp_path, files):
    first, second = machines
    digest = add(first, write_tree(tmp_path / "src", files), "--label", "[red]photos")
    dest = str(tmp_path / "new" / "dest")
    for expected in ("Wrote", "already up to date"):
        result = CliRunner().invoke(app, ["store", "get", digest[:8], dest, "--runtime-dir", str(second)])
        assert expected in result.stderr
    assert read_tree(Path(dest)) == files
    assert listed(second, digest, "--all")["machines"] == ["first", "second"]
    assert "[red]photos" in command(second, "store", "list", "--all")
    assert f"{second.parent / 'elsewhere'} uses" in command(second, "store", "list")

    Path(dest, "big").write_bytes(b"mine")
    assert "incomplete" in command(second, "store", "list")
    assert "--force" in command(second, "store", "get", digest, dest, code=2)
    assert Path(dest, "big").read_bytes() == b"mine"
    command(second, "store", "get", digest, dest, "--force")
    assert read_tree(Path(dest)) == files

    command(second, "store", "pin", digest[:8])
    command(second, "store", "gc", "--all")
    assert listed(second, digest)["pinned"]
    command(second, "store", "unpin", digest)
    assert "Removed 1 entry" in command(second, "store", "gc", "--all")
    command(first, "store", "remove", digest)
    assert listed(first, digest) is listed(second, digest) is None
    assert read_tree(Path(dest)) == read_tree(tmp_path / "src") == files


def test_mistakes_get_clear_errors(machines, tmp_path):
    first, second = machines
    dest = str(tmp_path / "dest")
    assert "No such file" in command(first, "store", "add", dest, code=2).replace(
        "cannot find", "No such file"
    )
    assert "is not a digest" in command(first, "store", "get", dest, "abcd", code=2)
    assert "No connected machine" in command(first, "store", "get", "0" * 12, dest, "--timeout=1", code=2)
    assert "0" * 64 in command(first, "store", "get", "0" * 64, dest, "--timeout=1", code=2)
    assert "not in this machine's store" in command(first, "store", "remove", "0" * 64, code=2)
    digest = add(first, write_tree(tmp_path / "small", {"a": b"a single file"}) / "a")
    for machine in (first, second):
        for directory in (str(tmp_path), dest + os.sep):
            assert "Give a file name" in command(machine, "store", "get", digest[:12], directory, code=2)
    digest = add(first, write_tree(tmp_path / "huge", {"a": noise(9 << 20)}))
    assert "`store_bytes`" in command(second, "store", "get", digest, dest, code=2)
    assert not os.path.exists(dest)


@pytest.mark.end_to_end
def test_a_corrupt_chunk_is_fetched_again(machines, tmp_path, files):
    first, second = machines
    digest = add(first, write_tree(tmp_path / "src", files))
    with StoreClient(second) as client, Store.of_peer(second) as store:
        ref = client.fetch(digest).data[1]
        (store.directory / "chunks" / ref.digest[:2] / ref.digest).write_bytes(bytes(ref.size))
        download(client, store, digest, tmp_path / "dest")
    assert read_tree(tmp_path / "dest") == files


def test_put_and_get_files(machines, tmp_path, files, on, monkeypatch):
    monkeypatch.chdir(write_tree(tmp_path / "src", files))
    on(machines[0])
    directory, file = frogzmq.store.put("."), frogzmq.store.put(Path("big"))
    monkeypatch.chdir(tmp_path)
    on(machines[1])
    assert frogzmq.store.get(file, "copy").read_bytes() == files["big"]
    assert frogzmq.store.get(directory) == frogzmq.store.get(directory) == tmp_path / directory[:16]
    assert read_tree(tmp_path / directory[:16]) == files


@pytest.mark.end_to_end
def test_put_and_get_a_state_dict(machines, tmp_path, on):
    model = torch.nn.Sequential(torch.nn.Linear(500, 400), torch.nn.BatchNorm1d(400))
    extra = {"half": torch.randn(3, 5).bfloat16().T, "none": torch.empty(0, 2), "array": np.arange(3)}
    on(machines[0])
    digest = frogzmq.store.put({"model": model.state_dict(), **extra, "step": 7})
    expected = {name: tensor.clone() for name, tensor in model.state_dict().items()}
    model[0].reset_parameters()
    assert frogzmq.store.get(frogzmq.store.put({})) == {}

    on(machines[1])
    state = frogzmq.store.get(digest)
    torch.testing.assert_close(state, {"model": expected, **extra, "step": 7}, rtol=0, atol=0)
    with Store.of_peer() as store:
        before = store.used_bytes()
        command(machines[1], "store", "get", digest, str(tmp_path / "state.safetensors"))
        assert store.used_bytes() <= before - 800_000  # the file has replaced the stored copy
        assert store.check(digest, read=True)
    assert torch.equal(load_file(tmp_path / "state.safetensors")["model.0.weight"], expected["0.weight"])

    with pytest.raises(frogzmq.ConfigError, match=r"Pass its state_dict\(\)"):
        frogzmq.store.put(model)
    with pytest.raises(frogzmq.ConfigError, match=r"state\['x'\] is a object"):
        frogzmq.store.put({"x": object()})


@pytest.mark.cold_start
def test_put_needs_no_torch_and_leaves_a_peer_running(tmp_path, files):
    write_tree(tmp_path / "src", files)
    (tmp_path / "peer.toml").write_text('bind = "127.0.0.1"\nport = 0\nbulk_port = 0\ndiscover = false')
    env = {"FROGZMQ_RUNTIME_DIR": "run", "FROGZMQ_CONFIG": "peer.toml", "PYTHONPATH": str(ROOT)}
    code = "import sys, frogzmq; frogzmq.store.put('src'); assert 'torch' not in sys.modules"
    try:
        subprocess.run(
            [sys.executable, "-c", code], env=os.environ | env, cwd=tmp_path, check=True, timeout=60
        )
        with StoreClient(tmp_path / "run") as client:
            assert [row.kind for row in client.catalog()] == ["directory"]
        assert is_listening(tmp_path / "run")
    finally:
        command(tmp_path / "run", "peer", "--stop")


def test_progress_without_a_terminal_is_an_occasional_line(capsys, monkeypatch):
    now = [0.0]
    monkeypatch.setattr(time, "monotonic", lambda: now[0])
    with progress.ProgressBars() as bars:
        report = bars.reporter("Fetching")
        for now[0] in range(8):
            report(int(now[0]) << 20, 10 << 20)
    assert capsys.readouterr() == ("", "Fetching: 5.0 MiB of 10.0 MiB (50%)\n")


def test_progress_on_a_terminal_is_a_bar_that_leaves_stdout_alone(capsys, monkeypatch):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    monkeypatch.setenv("TERM", "xterm")
    with progress.ProgressBars() as bars:
        bars.update("Adding [data]", 5 << 20, 10 << 20)
        print("digest")
    out, err = capsys.readouterr()
    assert out == "digest\n"
    assert "Adding [data]" in err
    assert "5.0/10.0 MiB" in err


@pytest.mark.parametrize("is_terminal", [False, True])
def test_a_note_during_progress_is_printed_literally_on_stderr(capsys, monkeypatch, is_terminal):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
    monkeypatch.setenv("TERM", "xterm")
    with progress.ProgressBars() as bars:
        bars.note("Skipping [red] :frog:")
    out, err = capsys.readouterr()
    assert not out
    assert "Skipping [red] :frog:" in err


def test_the_store_package_lists_its_lazy_names():
    package = importlib.import_module("frogzmq.store")
    assert set(package.__all__) <= set(dir(package))
