"""What refers to frogzmq's modules by name keeps working: pickles, logger names, and running workers."""

import ast
import pickle
import subprocess
import sys
from pathlib import Path

import pytest

import frogzmq
from frogzmq import hooks
from frogzmq.fabric.wire.messages import PROTOCOL
from frogzmq.fleet.remote.worker import build
from frogzmq.wire import messages

PACKAGE = Path(frogzmq.__file__).parent
OBJECTS = Path(__file__).parents[1] / "stored/021a9f00/objects.pickle"  # written by release 0.12.0

# The loggers of release 0.12.0 whose modules have moved, and where they are now.
MOVED_LOGGERS = {
    "frogzmq.addresses": "fabric/addresses.py",
    **{
        f"frogzmq.client.{name}": f"fabric/client/{name}.py"
        for name in ("calls", "client", "group", "lifecycle")
    },
    **{f"frogzmq.store.{name}": f"fabric/store/{name}.py" for name in ("checkpoints", "importing", "index")},
    **{
        f"frogzmq.remote.worker.{name}": f"fleet/remote/worker/{name}.py"
        for name in ("job", "main", "poll_thread")
    },
    "frogzmq.programs.training_runs": "integrations/programs/training_runs.py",
}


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


@pytest.mark.integration
@pytest.mark.cold_start
@pytest.mark.parametrize(
    ("module", "name"), [("client", "Client"), ("progress", "stats"), ("script_metrics", "log")]
)
def test_a_pickled_callback_of_0_12_loads(module, name):
    """For example, a checkpoint's configuration may contain ``log_fn=frogzmq.log``."""
    stored = f"cfrogzmq.client.{module}\n{name}\n.".encode()
    code = f"import pickle; found = pickle.loads({stored!r}); import frogzmq; assert found is frogzmq.{name}"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=100)


def test_an_earlier_release_can_load_pickled_options():
    assert b"frogzmq.client.options" in pickle.dumps(frogzmq.Options())


@pytest.mark.parametrize(("name", "path"), MOVED_LOGGERS.items())
def test_a_logger_keeps_its_name(name, path):
    calls = [node for node in ast.walk(ast.parse((PACKAGE / path).read_text())) if isinstance(node, ast.Call)]
    assert f"logging.getLogger({name!r})" in map(ast.unparse, calls)


def test_workers_find_the_protocol_where_every_release_has_it():
    assert build._protocol(PACKAGE) == messages.PROTOCOL == PROTOCOL
