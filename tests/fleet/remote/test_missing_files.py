"""A failure on a file or module that was left out is explained, and other failures are not."""

import pytest
from support.workers.environments import write_files
from support.workers.launches import A, B, status

from frogzmq.fabric.wire.launch import JobState, Results
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.missing_files import (
    MAX_EXPLANATIONS,
    explain_failure,
    explain_missing_output,
)
from frogzmq.fleet.remote.launcher.records import ProjectRecord

IGNORES = "lib/\n/data/*\n*.so\n_version.py\nwandb/\n*.pt\nshared/\n"
FILES = (
    *("train.py", "configs/base.yaml", "lib/roi/layer.py", "data/README.md", "data/rows.csv", "my model.pt"),
    *("src/lab/_version.py", "src/lab/_C.cpython-311-x86_64-linux-gnu.so", "wandb/run-1/files/code/train.py"),
    *("shared/a.txt", ".env", "../outside.pt"),
)
MISSING = "FileNotFoundError: [Errno 2] No such file or directory: "


@pytest.fixture
def root(tmp_path):
    root = tmp_path.resolve() / "project [1]"
    write_files(root, dict.fromkeys(FILES, "") | {".gitignore": IGNORES})
    return root


def explain(root, output):
    record = ProjectRecord(root=str(root), search_path=[".", "src"], shipped_apart=["shared"])
    return explain_failure(record, output)


@pytest.mark.parametrize(
    ("output", "rule", "share"),
    [
        ("ModuleNotFoundError: No module named 'lib'", "`lib/` in .gitignore, line 1", "lib"),
        ("ModuleNotFoundError: No module named 'roi'", "`lib/`", "lib"),
        ("python: No module named lab._version", "`_version.py`", "src/lab/_version.py"),
        ("ImportError: cannot import name '_C' from 'lab'", "`*.so`", FILES[7]),
        (f"{MISSING}'./data/rows.csv'", "`/data/*` in .gitignore, line 2", "data/rows.csv"),
        (f"{MISSING}'/state/worker/jobs/{'a' * 12}/work/data/rows.csv'", "`/data/*`", "data/rows.csv"),
        (f"{MISSING}'/state/worker/jobs/{'a' * 32}/work/data/rows.csv'", "`/data/*`", "data/rows.csv"),
        (f"{MISSING}'/state/worker/homes/lab-1/work/data/rows.csv'", "`/data/*`", "data/rows.csv"),
        (f"{MISSING}'data\\\\rows.csv'", "`/data/*`", "data/rows.csv"),
        (f"{MISSING}'my model.pt'", "`*.pt`", "'my model.pt'"),
        ("FileNotFoundError: Couldn't find any class folder in data.", "`/data/*`", "data"),
        (f"{MISSING}'lib/roi/layer.py'\n{MISSING}'lib/roi'", "`lib/`", "lib"),
    ],
)
def test_the_rule_and_the_remedy_are_named(root, output, rule, share):
    (message,) = explain(root, output)
    assert rule in message
    assert message.endswith(f"add --share {share}.")


@pytest.mark.parametrize(
    "output",
    [
        "Loading data/rows.csv",
        "ModuleNotFoundError: No module named 'wandb'",
        "ValueError: The data is invalid",
        *(f"{MISSING}'{path}'" for path in ("configs", "configs/base.yaml", "data/absent.csv", ".")),
        *(f"{MISSING}'{path}'" for path in ("shared/a.txt", "../outside.pt", "a\0b", "x" * 300)),
    ],
)
def test_other_failures_are_not_explained(root, output):
    assert explain(root, output) == []


def test_a_credential_has_to_be_named(root):
    assert "like a credential. To ship it, add --share .env." in explain(root, f"{MISSING}'.env'")[0]


def test_only_the_last_errors_are_explained(root):
    names = [f"{number}.pt" for number in range(9)]
    write_files(root, dict.fromkeys(names, ""))
    messages = explain(root, "\n".join(f"{MISSING}'{name}'" for name in names))
    assert [message.split()[0] for message in messages] == names[::-1][:MAX_EXPLANATIONS]


def advise(root, output, *, results=Results.NONE, path="out", sync_output=True, ran_alone=False):
    record = ProjectRecord(root=str(root), search_path=[], shipped_apart=[path], sync_output=sync_output)
    failed = status(JobState.FAILED, elastic=False, output=path, results=results, ran_alone=ran_alone)
    return " ".join(explain_missing_output(record, Job({A: failed, B: failed}), output))


@pytest.mark.parametrize(
    ("path", "output", "directory"),
    [
        ("out", f"[1] {MISSING}'./out/model.pt'", "out"),
        ("out", f"[0] {MISSING}'out/final/model.pt'", "out/final"),
        ("out", "[0] RuntimeError: Parent directory /s/worker/homes/lab/work/out does not exist.", "out"),
        ("", "[0] OSError: Cannot save file into a non-existent directory: 'tables'", "tables"),
        ("models/a.pt", f"[0] {MISSING}'models/a.pt'", "models"),
    ],
)
def test_a_missing_directory_is_to_be_created(root, path, output, directory):
    advice = advise(root, output, path=path)
    assert f'os.makedirs("{directory}", exist_ok=True)' in advice
    assert "sync" not in advice


@pytest.mark.parametrize(
    "output",
    [
        f"[1] {MISSING}'./out/best.pt'",
        f"[1] {MISSING}'out/a.pt'\n[0] frogzmq.backend.errors.RankLost: rank 1 failed: {MISSING}'out/a.pt'",
        f"[1] FileNotFoundError: Checkpoint file not found: /s/worker/jobs/{'a' * 12}/work/out/a.ckpt",
        "[1] OSError: Error no file named model.safetensors found in directory out/final.",
        "[1] ValueError: Can't find a valid checkpoint at out/checkpoint-10",
    ],
)
def test_a_result_of_another_rank_needs_synchronization(root, output):
    assert "barrier()" in advise(root, output, results=Results.UNFETCHED)
    assert "without --no-sync-output" in advise(root, output, results=Results.UNFETCHED, sync_output=False)
    assert not advise(root, output, results=Results.UNFETCHED, ran_alone=True)


def test_the_first_rank_gets_that_advice_only_for_a_file_that_was_written(root):
    write_files(root, {"out/shard-1.pt": ""})
    assert "barrier()" in advise(root, f"[0] {MISSING}'out/shard-1.pt'")
    assert not advise(root, f"[0] {MISSING}'out/typo.pt'")


@pytest.mark.parametrize("output", [f"{MISSING}'outer/a.pt'", "Saved out/a.pt\nRuntimeError: Out of memory."])
def test_other_failures_get_no_advice_about_the_output(root, output):
    assert not advise(root, output)
    assert not advise(root, output, path="")
