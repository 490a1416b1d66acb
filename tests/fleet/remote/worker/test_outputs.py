"""What a job has written: its results with their links, and its other files."""

import itertools
import os

import pytest
from support.storage.faulty_disk import crashes
from support.storage.stores import read_tree, write_tree
from support.workers.virtual_workers import World

from frogzmq.errors import ConfigError
from frogzmq.fabric.wire.launch import FetchedRequest, FilesRequest, Results, Share
from frogzmq.fleet.remote.worker.outputs import Outputs

BAD_NAME = os.fsdecode(b"bad\xff")


@pytest.fixture
def world(tmp_path):
    with World(tmp_path, workers=1) as world:
        yield world


def write(root, files, links):
    write_tree(root, files)
    for path, target in links.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).symlink_to(target)


def run(world, files, links, *, fills_disk=False, **fields):
    """Return the finished job, and where its files are."""
    [machine] = world.workers
    spec = world.launch(machine, world.spec([machine], **fields))
    machine.settle()
    root = machine.processes.root
    write(root, files, links)
    machine.disk.free_bytes = 0 if fills_disk else None
    machine.processes.exit(0)
    machine.settle()
    machine.disk.free_bytes = None
    return spec, machine.job_dir(spec) / "work"


def test_inner_links_stay_and_the_others_are_copied(world, tmp_path):
    [machine] = world.workers
    data = world.add("data", {"vocabulary": b"words"})
    outside = write_tree(tmp_path / "scratch", {"config": b"config"})
    links = {"out/latest": "step-2", "out/best": "../runs/1", "out/logs/train": "../../train.log"}
    links |= {"out/vocabulary": "../data/vocabulary", "out/config": outside / "config"}
    files = {"out/step-2/model": b"2", "runs/1/model": b"1", "train.log": b"log"}
    shares = [Share(name="data", digest=data.content, attributes=data.attributes)]
    spec, _ = run(world, files, links, shares=shares)
    (outside / "config").unlink()
    machine.clean()
    expected = {"step-2/model": b"2", "best/model": b"1", "logs/train": b"log"}
    assert world.fetch(machine, spec) == expected | {"vocabulary": b"words", "config": b"config"}
    fetched = tmp_path / "fetched"
    assert {path.name: os.readlink(path) for path in fetched.rglob("*") if path.is_symlink()} == {
        "latest": "step-2"
    }


@pytest.mark.integration
@pytest.mark.parametrize(
    ("files", "links", "fills_disk"),
    [
        ({"runs/3/model": b"3"}, {"out": "runs/3"}, False),
        ({"runs/3/model": b"3"}, {"out": "runs/3"}, True),
        (
            {"runs/3/model": b"3"},
            {"out": "links/latest", "links/latest": "../alias/3", "alias": "runs"},
            False,
        ),
        ({"runs/3/model": b"3"}, {"out/model": "../runs/latest/model", "runs/latest": "3"}, True),
        ({"out/real": b"3"}, {"out/model": "../latest", "latest": "out/real"}, False),
    ],
    ids=["output", "output on a full disk", "chain", "not copied", "out and back"],
)
def test_cleaning_keeps_whatever_the_results_need(world, files, links, fills_disk):
    [machine] = world.workers
    spec, _ = run(world, files, links, fills_disk=fills_disk)
    machine.clean()
    assert world.fetch(machine, spec)["model"] == b"3"


def test_an_output_directory_that_leads_outside_is_refused_and_left_alone(world, tmp_path):
    [machine] = world.workers
    outside = write_tree(tmp_path / "scratch", {"model": b"1"})
    spec, root = run(world, {}, {"out": outside})
    machine.clean()
    with pytest.raises(ConfigError, match="The files remain in"):
        world.fetch(machine, spec)
    assert read_tree(root / "out") == {"model": b"1"}
    machine.clean([spec.id])
    assert (root.exists(), read_tree(outside)) == (False, {"model": b"1"})


def test_an_absolute_link_within_the_results_stays_a_link(world, tmp_path):
    [machine] = world.workers
    spec = world.launch(machine, world.spec([machine]))
    machine.settle()
    root = machine.processes.root
    write(root, {"out/step-2/model": b"2"}, {"out/latest": root / "out/step-2"})
    machine.processes.exit(0)
    machine.settle()
    assert world.fetch(machine, spec) == {"step-2/model": b"2"}
    assert os.readlink(tmp_path / "fetched/latest") == "step-2"


def test_a_crash_while_links_are_copied_loses_nothing(world, tmp_path):
    for count in itertools.count():
        root, staging = tmp_path / str(count) / "work", tmp_path / str(count) / "copies"
        write(root, {"runs/a": b"a", "runs/b/c": b"c"}, {"out/x/file": "../../runs/a", "out/all": "../runs"})
        outputs = Outputs(root.parent, world.spec([]), world.store)
        has_crashed = crashes(lambda: outputs.copy_linked_files(staging, print), count)  # noqa: B023
        outputs.copy_linked_files(staging, print)
        assert os.listdir(root.parent) == ["work"]
        assert read_tree(root / "out") == {"x/file": b"a", "all/a": b"a", "all/b/c": b"c"}
        if not has_crashed:
            break
    assert count > 10


@pytest.mark.linux
@pytest.mark.parametrize("links", [{}, {"out/part": "../runs"}], ids=["direct", "behind a link"])
def test_an_unusable_name_costs_only_that_file_and_the_results_are_kept(world, links):
    [machine] = world.workers
    parent = "runs" if links else "out/part"
    spec, root = run(world, {f"{parent}/{BAD_NAME}": b"bad", f"{parent}/good": b"good"}, links)
    reply = machine.handle(world.launchers[0], FilesRequest(id=spec.id, wait_s=1.0))
    assert world.read(machine, reply) == {"part/good": b"good"}
    assert "part/bad\\udcff" in reply.omitted
    world.confirm(machine, spec, is_complete=False)
    machine.clean()
    assert machine.status(spec).results is Results.PARTLY_FETCHED
    assert (root / "out/part" / BAD_NAME).read_bytes() == b"bad"


@pytest.mark.linux
def test_other_files_are_summarized_and_can_be_fetched(world):
    [machine] = world.workers
    others = {"runs/a": bytes(2048), "runs/b/c": bytes(1024), "notes.txt": b"12345"}
    ignored = {"out/model": b"1", "__pycache__/a.pyc": b"1", "env/pyvenv.cfg": b"1", BAD_NAME: b"1"}
    ignored |= {".pytest_cache/CACHEDIR.TAG": b"1"}
    spec, _ = run(world, others | ignored, {"outside": world.directory / "project"})
    assert machine.status(spec).other_files == "runs/ (2 files, 3.0 KiB), notes.txt (5 B)"
    assert world.fetch(machine, spec, other_files=True) == others
    machine.handle(world.launchers[0], FetchedRequest(id=spec.id, is_complete=True, other_files=True))
    machine.clean()
    assert machine.status(spec).other_files == ""
    with pytest.raises(ConfigError, match="no such files"):
        world.fetch(machine, spec, other_files=True)


@pytest.mark.parametrize(("written", "summary"), [({}, ""), ({"train.py": b"edit"}, "train.py (4 B)")])
def test_a_shipped_file_counts_only_if_the_job_has_changed_it(world, written, summary):
    [machine] = world.workers
    status = machine.status(world.run_job(machine, written, output=""))
    assert (status.other_files, status.results) == (summary, Results.NONE)
