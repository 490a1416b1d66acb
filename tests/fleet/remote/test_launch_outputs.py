"""What a job finds at its ``--output``, and where that comes back. The commands run in virtual time."""

import os
from pathlib import Path

import pytest
from support.storage.stores import write_tree
from support.workers.command_world import CommandWorld

from frogzmq.fabric.store import importing
from frogzmq.fabric.store.scanning import Scope, scan
from frogzmq.fleet.remote.launcher.contents import CommandLine
from frogzmq.fleet.remote.launcher.records import DeliveryRecord, Records
from frogzmq.fleet.remote.launcher.start.options import LaunchOptions
from frogzmq.fleet.remote.snapshots import add_snapshot
from frogzmq.integrations.programs.hooks import Hooks


class ScriptWorld(CommandWorld):
    """Each job calls ``script`` with its working directory and its spec, and then finishes."""

    def __init__(self, directory):
        super().__init__(directory, workers=2)
        self.script = lambda root, spec: None

    def _train(self, starts):
        if len(starts) == starts[0].spec.min_nodes:
            for start in starts:
                processes = start.machine.live[start.spec.id]
                self.script(processes.root, start.spec)
                processes.exit(0)

    def launch(self, output, *, code=0, nnodes="1", **options):
        command = CommandLine("train.py", output=output)
        result = self.run(command, LaunchOptions("all", nnodes=nnodes, nproc=1, **options))
        assert result.exit_code == code, result.lines
        return "\n".join(result.lines)

    def launch_sweep(self, output, **options):
        return self.launch(output, sweep="rates.txt", **options)

    @property
    def last_spec(self):
        return self.starts[-1].spec


@pytest.fixture
def world(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", os.fspath(tmp_path / "cache"))
    with ScriptWorld(tmp_path) as world:
        write_tree(world.root, {"train.py": b"", "rates.txt": b"x\ny\n", ".gitignore": b"runs/\nmodels/\n"})
        yield world


def read(directory, pattern="**/*"):
    files = (path for path in Path(directory).glob(pattern) if path.is_file())
    return {path.relative_to(directory).as_posix(): path.read_text() for path in files}


def append(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("a") as file:
        file.write(text)


def test_the_output_is_shipped_as_a_worker_would_export_it(world):
    write_tree(world.root / "runs", {f"{number}.txt": b"x" * 20_000 for number in range(20)})
    world.launch(None)
    without = world.last_spec
    world.launch("runs")
    exported = add_snapshot(
        world.store, scan(Scope(str(world.root / "runs"), keeps_links=True), (), print), ""
    )
    assert world.last_spec.shipped_output.digest == exported.content
    assert (world.last_spec.project, world.last_spec.project_id) == (without.project, without.project_id)
    assert without.project_id


@pytest.mark.parametrize(
    ("existing", "output"),
    [("runs", "runs"), ("runs/plots", "runs"), ("models", "models/a.pt"), ("runs/a", "runs/a/b/c")],
)
def test_a_job_finds_the_ignored_directories_that_a_local_run_would(world, existing, output):
    (world.root / existing).mkdir(parents=True)
    write_tree(world.root, {".frogzmq-other-versions/a/model.pt": b""})
    found = set()
    world.script = lambda root, spec: found.update(path.relative_to(root) for path in root.rglob("*"))
    world.launch(output)
    directories = {Path(existing), *Path(existing).parents[:-1]}
    assert found == {*directories, *map(Path, ["train.py", "rates.txt", ".gitignore"])}


def test_links_lead_into_the_output_and_stay_inside_it(world):
    write_tree(world.root, {"runs/5/model": b"weights"})
    Path("runs/latest").symlink_to("5")
    Path("best").symlink_to("runs/5/model")
    found = []
    world.script = lambda root, spec: found.extend(
        ((root / link).is_symlink(), (root / path).read_text())
        for link, path in [("best", "best"), ("runs/latest", "runs/latest/model")]
    )
    world.launch("runs")
    assert found == [(True, "weights")] * 2


def test_the_output_can_be_a_link(world):
    Path("results").symlink_to(write_tree(world.directory / "scratch", {"log": b"1"}))
    world.script = lambda root, spec: append(root / "results/log", "2")
    world.launch("results")
    assert read(world.directory / "scratch") == {"log": "12"}


def test_an_output_file_is_continued_without_a_warning(world):
    world.script = lambda root, spec: append(root / "model.pt", "x")
    world.launch("model.pt")
    Path("train.py").write_text("edited = True")
    assert "warning" not in world.launch("model.pt")
    assert Path("model.pt").read_text() == "xx"


@pytest.mark.parametrize("options", [{"sync_output": True}, {"hooks": Hooks("team")}], ids=["sync", "team"])
def test_an_output_file_is_refused_where_a_directory_is_needed(world, options):
    Path("model.pt").touch()
    assert "must name a directory" in world.launch("model.pt", code=2, **options)


@pytest.mark.parametrize(
    ("output", "written", "local"),
    [
        ("runs/{n}", "runs/{n}/model", "runs/{n}/model"),
        ("runs", "runs/model", "runs/{n}/model"),
        ("{n}/../runs", "runs/model", "runs/{n}/model"),
        ("models/{n}.pt", "models/{n}.pt", "models/{n}.pt"),
        ("model.pt", "model.pt", "model-{n}.pt"),
        ("model", "model", "model/{n}"),
    ],
)
def test_each_line_of_a_sweep_continues_only_its_own_output(world, output, written, local):
    found = {1: [], 2: [], 3: []}

    def script(root, spec):
        found[spec.sweep.line].append({path: text for path, text in read(root).items() if "model" in path})
        append(root / written.format(n=spec.sweep.line), spec.arguments[0])

    world.script = script
    world.launch_sweep(output)
    Path("rates.txt").write_text("x\ny\nz\n")
    world.launch_sweep(output)
    world.launch_sweep(output, rerun="2")
    first, second = written.format(n=1), written.format(n=2)
    assert found == {1: [{}, {first: "x"}], 2: [{}, {second: "y"}, {second: "yy"}], 3: [{}]}
    results = {path: text for path, text in read(world.root).items() if "model" in path}
    assert results == {local.format(n=1): "xx", local.format(n=2): "yyy", local.format(n=3): "z"}


def test_a_sweep_warns_once_about_shell_commands(world):
    Path("rates.txt").write_text("--lr 1\ntrain.py --lr 2\n")
    assert world.launch_sweep("runs").count("shell commands: 2 (`train.py`)") == 1


def test_the_lines_find_their_common_directory_without_its_other_files(world):
    write_tree(world.root, {"runs/notes": b"mine"})
    found = []
    world.script = lambda root, spec: found.append(os.listdir(root / "runs"))
    assert "which is runs/N here" in world.launch_sweep("runs")
    assert found == [[], []]
    assert read("runs") == {"notes": "mine"}


@pytest.mark.parametrize("output", ["runs", "runs/{n}"])
def test_a_line_does_not_resume_the_run_of_other_arguments(world, output):
    world.script = lambda root, spec: append(root / "runs/model", "x")
    world.launch_sweep("runs")
    Path("rates.txt").write_text("other\ny\n")
    assert "Line 1 would write to runs/1, which" in world.launch_sweep(output, code=2)


@pytest.mark.parametrize(
    ("output", "options", "expected"),
    [
        ("runs", {}, (True, True)),
        ("model.pt", {}, (True, True)),
        ("runs", {"queue": True, "nnodes": "2", "retries": 1}, (True, True)),
        ("runs", {"sync_output": True}, (True, False)),
        ("runs", {"sync_output": False}, (False, False)),
        ("runs", {"nnodes": "1"}, (False, False)),
        ("runs", {"queue": True}, (False, False)),
        ("runs", {"nnodes": "2:2"}, (False, False)),
        (None, {}, (False, False)),
    ],
)
def test_a_fixed_job_on_several_machines_synchronizes_by_default(world, output, options, expected):
    world.launch(output, **{"nnodes": None} | options)
    assert (world.last_spec.sync_output, world.last_spec.is_sync_optional) == expected


def test_a_team_of_a_fixed_size_does_not_synchronize(world):
    Path("train.py").write_text("from frogzmq import Team")
    world.launch("runs", nnodes="2")
    assert not world.last_spec.sync_output
    assert "without a team" in world.launch("runs", code=2, sync_output=True)


def test_only_a_teams_own_returned_files_do_not_count_as_its_inputs(world):
    Path("train.py").write_text("from frogzmq import Team")
    world.script = lambda root, spec: (root / ("data.json" if spec.name == "prepare" else "log.json")).touch()
    world.launch(None, name="prepare")
    world.launch("runs")
    world.launch("runs")
    assert world.last_spec.written_files == ["log.json"]


@pytest.mark.parametrize("queue", [False, True])
def test_data_that_cannot_fit_is_refused_before_it_is_read(world, monkeypatch, queue):
    request = world._request

    def with_small_disks(*arguments):
        reply = request(*arguments)
        return (
            reply.model_copy(update={"capacity_bytes": 4096}) if hasattr(reply, "capacity_bytes") else reply
        )

    monkeypatch.setattr(world, "_request", with_small_disks)
    monkeypatch.setattr(importing, "read_spans", None)
    write_tree(world.root, {"data": b"x" * 3000, "runs/model": b"x" * 3000})
    assert "space for at most 4.0 KiB" in world.launch("runs", code=2, queue=queue)


def test_a_launch_warns_until_the_user_has_replaced_a_file_whose_new_version_was_held_back(world):
    world.script = lambda root, spec: write_tree(root, {"runs/model": b"old"})
    world.launch("runs")
    records, directory = Records(world.directory / "laptop"), world.root / "runs"
    record = DeliveryRecord(job="lost", outdated={"model": records.delivery(directory).files["model"].digest})
    records.save_delivery(directory, record)
    assert "ships the older versions of model" in world.launch("runs")
    records.save_delivery(directory, record)
    Path("runs/model").write_text("newer")
    assert "ships the older versions" not in world.launch("runs")
