"""Files written by or for release 0.1.0 are still read the way that release read them.

``stored/read.json`` holds 0.1.0's parsed form of each file in that directory. Later releases may add keys,
but must not drop or change any.
"""

from __future__ import annotations

import json
import pickle
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from support.cli.commands import frogzmq as frogzmq_command

import frogzmq
from frogzmq.fabric.config import load_config, rename_former_keys
from frogzmq.fabric.keys.keys import load, read_token
from frogzmq.fabric.keys.known_hosts import KnownHosts
from frogzmq.workbench.campaign.record import read_record
from frogzmq.workbench.lab.layout import load_layout
from frogzmq.workbench.simulator.scenario import load_scenario

STORED = Path(__file__).parents[1] / "stored"
MODELS: dict[str, Callable[[Path], Any]] = {
    "peer.toml": lambda path: load_config(path, {}),
    "layout.toml": load_layout,
    "scenario.toml": lambda path: load_scenario(str(path)),
    "record.json": read_record,
}


def without_new_keys(old: Any, new: Any) -> Any:
    """Return ``new`` without the keys that ``old`` lacks, recursively."""
    if isinstance(old, dict) and isinstance(new, dict):
        return {key: without_new_keys(old[key], new[key]) for key in new if key in old}
    if isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        return [without_new_keys(*pair) for pair in zip(old, new, strict=True)]
    return new


@pytest.fixture(scope="module")
def parsed_by_0_1_0() -> dict[str, Any]:
    return dict(json.loads((STORED / "read.json").read_text()))


@pytest.mark.parametrize("name", MODELS)
def test_user_files_are_parsed_as_before(name: str, parsed_by_0_1_0: dict[str, Any]) -> None:
    parsed = MODELS[name](STORED / name).model_dump(mode="json")
    expected = rename_former_keys(parsed_by_0_1_0[name]) if name == "peer.toml" else parsed_by_0_1_0[name]
    assert without_new_keys(expected, parsed) == expected


def test_key_known_hosts_and_token_are_read_as_before(
    tmp_path: Path, parsed_by_0_1_0: dict[str, Any]
) -> None:
    (tmp_path / "keys").mkdir(mode=0o700)
    # Under its real name, the sample key would make every launch from a clone warn about credentials.
    for name, sample in (("peer.key", "peer-key.txt"), ("known.json", "known.json")):
        path = tmp_path / "keys" / name
        path.touch(mode=0o600)
        path.write_bytes((STORED / sample).read_bytes())
    assert list(load(tmp_path / "keys" / "peer.key")) == parsed_by_0_1_0["peer.key"]
    contents = KnownHosts(tmp_path).read()
    assert (
        without_new_keys(parsed_by_0_1_0["known.json"], contents.model_dump(mode="json"))
        == parsed_by_0_1_0["known.json"]
    )
    assert [host.trusted for host in contents.machines] == [True, False]
    frogzmq_command(tmp_path, "deny", "--everywhere", "beta")  # rewrites the file
    assert (
        without_new_keys(parsed_by_0_1_0["known.json"], json.loads(KnownHosts(tmp_path).path.read_text()))
        == parsed_by_0_1_0["known.json"]
    )
    token = read_token((STORED / "token.txt").read_text())
    assert [token.key, token.secret.hex(), list(token.endpoints)] == parsed_by_0_1_0["token.txt"]
    assert contents.invites[0].key == token.key_pair().public


def test_pickled_options_can_be_loaded() -> None:
    stored = (
        b"\x80\x02cfrogzmq.client.options\nOptions\nq\x00)\x81q\x01N}q\x02(X\x04\x00\x00\x00modeq\x03X\x05"
        b"\x00\x00\x00shardq\x04X\x05\x00\x00\x00orderq\x05X\x04\x00\x00\x00rankq\x06X\x08\x00\x00\x00"
        b"receiptsq\x07NX\x06\x00\x00\x00verifyq\x08Nu\x86q\tb."
    )
    assert pickle.loads(stored) == frogzmq.Options(mode="shard", order="rank")


RESUME_SCRIPT = """
import json, sys, torch, torch.distributed as dist

def resume(model, hook=None, outer=None):
    net, inner = model, torch.optim.SGD(model.parameters(), lr=0.25)
    if hook:
        net = torch.nn.parallel.DistributedDataParallel(model)
        net.register_comm_hook(*hook)
    for step in range(3, 6):
        inner.zero_grad()
        net(torch.tensor([[1.0, 0.3 * step, -0.7]])).sum().backward()
        inner.step()
        if outer:
            outer.step()
    return [*model.weight[0].tolist(), *([outer.report.count] if outer else [])]

dist.init_process_group("frogzmq", store=dist.HashStore(), rank=0, world_size=1)
saved = torch.load(sys.argv[1], weights_only=False)
print(json.dumps({name: resume(**state) for name, state in saved.items()}))
dist.destroy_process_group()
"""


@pytest.mark.integration
@pytest.mark.parametrize(
    ("name", "quantized", "diloco"),
    [
        ("variants.pt", [-0.5007207, -0.125, 2.0493445], [-1.81715, -0.7896726, 2.9720044, 3]),
        ("variants-fedf5f8.pt", [-1.4834893, -0.8152842, 0.5734258], [-3.2420442, -2.0120416, 2.1268256, 3]),
        ("021a9f00/variants.pt", [-1.5057003, -0.8141031, 0.5746179], [-2.8214724, -1.4799566, 1.4968197, 3]),
    ],
)
def test_checkpointed_hook_and_diloco_resume_with_the_same_results(
    name: str, quantized: list[float], diloco: list[float]
) -> None:
    """Each file holds a model with the ``quantized`` hook and one with ``DiLoCo``, after 3 steps."""
    command = [sys.executable, "-c", RESUME_SCRIPT, str(STORED / name)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert result.returncode == 0, result.stderr
    assert json.loads(result.stdout) == {
        "quantized": pytest.approx(quantized, abs=1e-6),
        "diloco": pytest.approx(diloco, abs=1e-6),
    }
