"""Users' pickles of frogzmq's objects load, whichever release has written them."""

import io
import pickle
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest
import torch

import frogzmq
from frogzmq import hooks
from frogzmq.pickles import OLD_MODULES
from frogzmq.wire import messages

OBJECTS = Path(__file__).parents[1] / "stored/021a9f00/objects.pickle"  # written by release 0.12.0


def test_the_pickles_of_0_12_load():
    stored = pickle.loads(OBJECTS.read_bytes())
    assert stored["options"] == frogzmq.Options(mode="shard", order="rank")
    assert stored["group_options"] == messages.GroupOptions(mode="shard", order="rank")
    assert (stored["checkpoint"].folder.name, stored["checkpoint"].steps) == ("checkpoint", 7)
    assert (stored["every_k"][0].k, stored["every_k"][1]) == (3, hooks.every_k)
    assert (type(stored["error"]), str(stored["error"])) == (frogzmq.RankLost, "Rank 1 was lost.")


@pytest.mark.integration
@pytest.mark.cold_start
def test_they_load_in_a_process_that_has_not_imported_frogzmq():
    code = f"import pickle, pathlib; pickle.loads(pathlib.Path({str(OBJECTS)!r}).read_bytes())"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=100)


@pytest.mark.parametrize("old_module", OLD_MODULES)
def test_every_old_name_leads_to_the_current_object(old_module):
    module, names = OLD_MODULES[old_module]
    for name in names:
        assert pickle.loads(f"c{old_module}\n{name}\n.".encode()) is getattr(import_module(module), name)
    assert not hasattr(import_module(old_module), "other")


@pytest.mark.integration
@pytest.mark.cold_start
@pytest.mark.parametrize(
    "path",
    [
        "frogzmq.client.script_metrics.log",
        "frogzmq.hooks.report.Report",
        "frogzmq.team.outer.rules.OuterSettings",
    ],
)
def test_an_old_module_can_be_the_first_import(path):
    """For example, a checkpoint's configuration may contain ``log_fn=frogzmq.log``."""
    module, _, name = path.rpartition(".")
    stored = f"c{module}\n{name}\n.".encode()
    code = f"import pickle; assert pickle.loads({stored!r}).__name__ == {name!r}"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=100)


def test_allowed_classes_load_with_weights_only():
    stream = io.BytesIO()
    torch.save(frogzmq.Options(mode="shard"), stream)
    stream.seek(0)
    with torch.serialization.safe_globals([frogzmq.Options]):
        assert torch.load(stream, weights_only=True) == frogzmq.Options(mode="shard")
