"""``frogzmq checkpoint``: peers serve checkpoints while no trainer runs."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from support.cli.commands import frogzmq as command
from support.peers.processes import ROOT, Fleet, PeerProcess
from support.running.waiting import wait_until
from support.team.fake_members import connected_peers
from support.team.members import SHORT_DISCOVERY
from torch import nn
from typer.testing import CliRunner

import frogzmq
from frogzmq.cli.checkpoint import export as checkpoint_export
from frogzmq.cli.main import app
from frogzmq.diloco import DiLoCo
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.wire.team import Position, Setup
from frogzmq.team.context import use_context
from frogzmq.team.state.content import Content

pytestmark = [pytest.mark.integration, pytest.mark.torch]
WITHOUT_TORCH = "import sys; sys.modules['torch'] = None; from frogzmq.cli.main import app; app()"


@pytest.fixture(scope="module")
def peers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[PeerProcess]]:
    with Fleet(tmp_path_factory.mktemp("export")) as fleet:
        yield connected_peers(fleet, "laptop", "trainer")


@pytest.fixture(autouse=True)
def _on_the_trainer(
    peers: list[PeerProcess], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> Iterator[None]:
    monkeypatch.setenv("FROGZMQ_RUNTIME_DIR", str(peers[1].runtime_dir))
    monkeypatch.setattr("frogzmq.fabric.client.snapshot.DISCOVERY_S", 0.0)
    monkeypatch.chdir(tmp_path)
    with use_context(SHORT_DISCOVERY):
        yield


def save(directory: str, job: str, *steps: int, run: str = "aaaa") -> dict[int, dict[str, torch.Tensor]]:
    """Save checkpoints as a team does, and return the weights of each step."""
    checkpoint = frogzmq.Checkpoint(directory)
    checkpoint.serve_as(job)
    weights = {step: {"weight": torch.rand(400_000), "bias": torch.rand(3).bfloat16()} for step in steps}
    for step in steps:
        state = {"model": weights[step], "optimizer": {"momentum": torch.rand(1_000_000)}}
        checkpoint.save(Content(Position(step=step, setup=Setup(run_id=run)), state))
    return weights


def wait_for_listing(peer: PeerProcess, *cells: object) -> None:
    def is_listed() -> bool:
        rows = [line.split() for line in command(peer.runtime_dir, "checkpoint", "list").splitlines()]
        return any(set(map(str, cells)) <= set(row) for row in rows)

    wait_until(is_listed)


def export(peer: PeerProcess, *arguments: str) -> tuple[dict[str, torch.Tensor], str]:
    """Return the exported tensors, and the command's stdout and stderr."""
    result = CliRunner().invoke(
        app, ["checkpoint", "export", *arguments, "out.safetensors", "--runtime-dir", str(peer.runtime_dir)]
    )
    assert result.exit_code == 0, (result.output, result.exception)
    return {name: each.clone() for name, each in load_file("out.safetensors").items()}, result.output


def assert_equal(actual: Any, expected: Any) -> None:
    torch.testing.assert_close(dict(actual), dict(expected), rtol=0, atol=0)


def damage(directory: str, tensor: torch.Tensor) -> None:
    digest = Content(Position(), tensor).manifest.tensors[0].chunks[-1]
    path = Path(directory, "chunks", digest)
    path.write_bytes(bytes(path.stat().st_size))


@pytest.mark.end_to_end
@pytest.mark.parametrize("kind", ["exact", "diloco", "frozen"])
def test_a_finished_team_is_exported_on_another_machine(peers, kind: str) -> None:
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 4))
    model[3].weight = model[1].weight
    model[0].requires_grad_(False)
    optimizer = torch.optim.Adam(model.parameters())
    team = frogzmq.Team(
        model,
        optimizer,
        job=f"{kind}.py",
        checkpoint="run",
        exchange=DiLoCo(model, every=2) if kind == "diloco" else None,
        frozen="verify" if kind == "frozen" else "share",
    )
    for x in team.batches(torch.rand(16, 4), 4):
        team.backward(model(x).square().mean())
        optimizer.step()
        optimizer.zero_grad()
    wait_for_listing(peers[0], f"{kind}.py", "trainer")
    tensors, output = export(peers[0], f"scripts/{kind}.py")
    omitted = ("0.weight", "0.bias") if kind == "frozen" else ()
    assert_equal(tensors, {name: each for name, each in model.state_dict().items() if name not in omitted})
    assert ("lacks 2 frozen tensors, such as 0.weight" in output) == bool(omitted)


def test_only_the_weights_are_fetched_and_nothing_is_stored(peers, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checkpoint_export, "BATCH_BYTES", 1 << 20)
    weights = save("run", "batches", 1, 2, 3)
    wait_for_listing(peers[0], "batches", 3)
    before = peers[0].peek()["counters"]["store_bytes_received"]
    assert_equal(export(peers[0], "batches")[0], weights[3])
    assert 1_600_000 <= peers[0].peek()["counters"]["store_bytes_received"] - before < 4_000_000
    with Store.of_peer(peers[0].runtime_dir) as store:
        assert store.used_bytes() == 0


def test_the_store_refers_to_the_kept_checkpoints_and_never_changes_them(peers, tmp_path: Path) -> None:
    def contents() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in Path("run").rglob("*") if path.is_file()}

    weights = save("run", "kept", 1, 2, 3)
    before = contents()
    with Store.of_peer() as store:
        entries = [entry for entry in store.entries() if entry.label.startswith("checkpoint/kept/")]
        assert sorted(entry.label.split("/")[2] for entry in entries) == ["2", "3"]
        assert store.used_bytes() < 1 << 20
        store.gc(everything=True, grace_s=0)
        assert_equal(export(peers[1], "kept")[0], weights[3])
        for entry in entries:
            store.remove(entry.digest)
        store.gc(everything=True, grace_s=0)
    assert contents() == before
    resumed = frogzmq.Checkpoint("run")
    resumed.serve_as("kept")
    resumed.load()
    assert_equal(export(peers[1], "kept")[0], weights[3])
    shutil.rmtree("run")
    assert "kept" not in command(peers[1].runtime_dir, "checkpoint", "list")


def test_the_newest_run_is_chosen_even_if_it_has_fewer_steps(peers) -> None:
    old = save("old", "sweep.py", 900, run="0123456789abcdef")
    new = save("new", "sweep.py-1a2b3c", 5, run="fedcba9876543210")  # launched on workers
    save("other", "sweep.py-large", 1000, run="bbbb")
    wait_for_listing(peers[0], "sweep.py-large", 1000)
    tensors, output = export(peers[0], "sweep.py")
    assert_equal(tensors, new[5])
    assert "has 2 runs. Using fedcba98" in output
    assert_equal(export(peers[0], "sweep.py", "--run", "0123")[0], old[900])
    output = command(peers[0].runtime_dir, "checkpoint", "export", "sweep.py", "out", "--run", "9", code=2)
    assert "fedcba98 (step 5," in output
    assert "'sweep.py-large'" in command(peers[0].runtime_dir, "checkpoint", "export", "swep", "out", code=2)


@pytest.mark.parametrize("name", ["damaged", "run"])
def test_a_damaged_checkpoint_is_skipped(peers, name: str) -> None:
    job = name if name == "damaged" else "unused"
    weights = save("run", job, 1, 2)
    wait_for_listing(peers[0], job, 2)
    damage("run", weights[2]["weight"])
    tensors, output = export(peers[0], name)
    assert_equal(tensors, weights[1])
    assert "from step 1 of" in output
    damage("run", weights[1]["weight"])
    assert "damaged" in command(peers[0].runtime_dir, "checkpoint", "export", name, "out.safetensors", code=2)
    assert_equal(load_file("out.safetensors"), weights[1])
    assert sorted(os.listdir()) == ["out.safetensors", "run"]


def test_a_restarted_peer_serves_a_machine_without_torch(tmp_path: Path, monkeypatch) -> None:
    """Both peers start after training, so the command must wait for gossip."""
    runtime = tmp_path / "m0"
    runtime.mkdir(mode=0o700)
    monkeypatch.setenv("FROGZMQ_RUNTIME_DIR", str(runtime))
    weights = save("run", "train.py", 7)
    config = 'encryption = "off"\nbind = "127.0.0.1"\n'
    with Fleet(tmp_path) as fleet:
        endpoint = fleet.start(config=config).peek()["me"]["local_endpoint"]
        settings = tmp_path / "laptop.toml"
        settings.write_text(f'{config}discover = false\npeers = ["{endpoint}"]\n')
        env = {"FROGZMQ_RUNTIME_DIR": str(tmp_path / "laptop"), "FROGZMQ_CONFIG": str(settings)}
        result = subprocess.run(
            [sys.executable, "-c", WITHOUT_TORCH, "checkpoint", "export", "train.py", "out"],
            env=os.environ | env | {"PYTHONPATH": str(ROOT)},
            capture_output=True,
            text=True,
            timeout=100,
            check=False,
        )
    assert result.returncode == 0, result.stderr
    assert_equal(load_file("out"), weights[7])


@pytest.mark.parametrize(
    ("fixture", "bias"), [("checkpoint-format-1", -0.129172), ("checkpoint-format-1-diloco", -0.279959)]
)
def test_an_old_directory_is_exported_without_a_peer(tmp_path: Path, fixture: str, bias: float) -> None:
    shutil.copytree(ROOT / "tests" / "team" / fixture, "output/_team")
    command(tmp_path / "no peer", "checkpoint", "export", "output", "out")
    assert load_file("out")["bias"].item() == pytest.approx(bias, abs=1e-6)
    assert not (tmp_path / "no peer").exists()


def test_mistaken_files_are_refused(peers) -> None:
    Path("train.py").write_text("precious")
    Path("notes.txt").write_text("precious")
    for file, expected in (
        (".", "is a directory"),
        ("missing/out", "does not exist"),
        ("train.py", "script"),
        ("notes.txt", "is not a safetensors file"),
        ("model.pt", "model.safetensors"),
    ):
        assert expected in command(peers[0].runtime_dir, "checkpoint", "export", "job", file, code=2)
    assert Path("train.py").read_text() == Path("notes.txt").read_text() == "precious"


def test_an_unusable_store_does_not_affect_saving(tmp_path: Path, monkeypatch, caplog) -> None:
    (tmp_path / "file").touch()
    monkeypatch.setattr(Store, "of_peer", lambda: Store(tmp_path / "file" / "store"))
    save("run", "job", 1, 2)
    assert frogzmq.Checkpoint("run").load().position.step == 2
    assert caplog.text.count("cannot be added to this machine's store") == 1
