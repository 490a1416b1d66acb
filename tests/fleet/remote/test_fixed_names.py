"""A sweep is refused if its script names one team or checkpoint directory for all lines."""

from __future__ import annotations

from pathlib import Path

import pytest

from frogzmq.errors import ConfigError
from frogzmq.fleet.remote.launcher.fixed_names import refuse_fixed_names


def check(root: Path, **modules: str) -> None:
    for name, source in modules.items():
        (root / f"{name}.py").write_text(source)
    refuse_fixed_names(root, {f"{name}.py" for name in modules}, ["train.py"], ["."])


@pytest.mark.parametrize(
    ("imports", "function"),
    [
        ("import frogzmq", "frogzmq.Team"),
        ("import frogzmq as fz", "fz.Team"),
        ("from frogzmq import Team as T", "T"),
        ("from frogzmq import *", "Team"),
        ("import frogzmq.integrations.transformers", "frogzmq.integrations.transformers.prepare_trainer"),
        ("from frogzmq.integrations import accelerate", "accelerate.TeamAccelerator"),
        ("from frogzmq.integrations.lightning import TeamStrategy", "TeamStrategy"),
    ],
)
def test_every_entry_point_is_checked(tmp_path, imports, function):
    with pytest.raises(ConfigError, match=r"train.py:3: job='a' .* Remove it.*\ntrain.py:4: .*'runs/\{n\}'"):
        check(tmp_path, train=f"{imports}\n{function}(\njob='a',\ncheckpoint='/runs')")


@pytest.mark.parametrize("path", ["/runs", "~/runs", "../runs", "a/../../runs", r"C:\runs", r"..\runs"])
@pytest.mark.parametrize(
    "call", ["Team(m, o, checkpoint={!r})", "Checkpoint({!r})", "Checkpoint(folder={!r})"]
)
def test_a_checkpoint_outside_the_working_directory_is_refused_in_any_module(tmp_path, call, path):
    with pytest.raises(ConfigError, match=r"^setup.py:2: All lines .* share the checkpoint directory"):
        check(tmp_path, train="import setup", setup=f"import frogzmq\nfrogzmq.{call.format(path)}")


@pytest.mark.parametrize(
    "source",
    [
        "frogzmq.Team(m, o, job=None, checkpoint=None)",
        "frogzmq.Team(m, o, job=args.job, checkpoint=f'/runs/{args.lr}')",
        "frogzmq.Team(m, o, checkpoint='a/../..b')",
        "frogzmq.Checkpoint('~/base').reader()",
        "base = frogzmq.Checkpoint('~/base')\nload(base.reader())",
        "submit(job='a', checkpoint='/runs')",
        "from league import Team, Checkpoint\nTeam(job='a')\nCheckpoint('/runs')",
        "from frogzmq import *\nclass Team: ...\nTeam(job='a')",
        "not Python",
    ],
)
def test_other_scripts_are_accepted(tmp_path, source):
    check(tmp_path, train=f"import frogzmq\n{source}", unused="import frogzmq\nfrogzmq.Team(job='a')")
