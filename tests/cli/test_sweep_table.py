"""How ``frogzmq jobs SWEEP`` compares the lines of a sweep, without any peer."""

import csv
import io
import shlex

import pytest
from rich.cells import cell_len
from support.workers.launches import A, B, as_runs, status

from frogzmq.cli.jobs import tables
from frogzmq.cli.jobs.comparison import print_sweep, sweep_csv
from frogzmq.cli.runs.model import group_sweeps
from frogzmq.cli.runs.ranking import rank_lines
from frogzmq.cli.runs.varied_arguments import varied_arguments
from frogzmq.errors import ConfigError
from frogzmq.fabric.wire.launch import BestModel, JobState, SweepLine, exit_text
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.sweeps import expand


def sweep_of(*lines):
    def job(number, state="finished", **fields):
        place = SweepLine(id="5" * 32, name="rates.txt", line=number)
        return Job({A: status(JobState(state), id=f"{number:032x}", sweep=place, **fields)})

    return group_sweeps(as_runs(job(number, **fields) for number, fields in enumerate(lines, 1)))[0]


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        (["--lr 0.1 -b 8", "-b 8 --lr=0.2"], {"--lr": {1: "0.1", 2: "0.2"}}),
        (["a.b=1 +c=x", "a.b=[1,2] +c=x"], {"a.b=": {1: "1", 2: "[1,2]"}}),
        (["--amp --shift -1", "--shift -1e-3"], {"--amp": {1: "yes"}, "--shift": {1: "-1", 2: "-1e-3"}}),
        (["resnet data", "vit data"], {"argument 1": {1: "resnet", 2: "vit"}}),
        (["--sizes 64 32", "--sizes 64"], {"--sizes": {1: "64 32", 2: "64"}}),
        (["--layers 1 --seed {n}", "--layers 2 --seed {n}"], {"--layers": {1: "1", 2: "2"}}),
        (["--tag a{n}", "--tag b{n}"], {"--tag": {1: "a1", 2: "b2"}}),
        (["name=12-{n}"] * 12, {}),
    ],
)
def test_only_the_arguments_that_differ_are_shown(lines, expected):
    written = dict(enumerate(map(shlex.split, lines), 1))
    expanded = expand(written, ["--epochs", "2", "--out", "gpt2/{n}"], "gpt2/{n}", {})
    sweep = sweep_of(*({"arguments": line.arguments, "output": line.output} for line in expanded.values()))
    without_the_file = varied_arguments(sweep)
    for number, run in sweep.lines.items():
        run.written = written[number]
    assert varied_arguments(sweep) == expected
    assert "--out" not in without_the_file
    assert without_the_file.keys() >= expected.keys()


def test_lines_without_a_finite_value_are_last_in_either_direction():
    sweep = sweep_of({}, *({"metrics": {"reward": value}} for value in ("NaN", 2.0, -1.0, "Infinity")))
    assert list(rank_lines(sweep).scores) == [1, 2, 3, 4, 5]
    assert list(rank_lines(sweep, "reward").scores) == [4, 3, 2, 5, 1]
    assert list(rank_lines(sweep, "reward", descending=True).scores) == [3, 4, 2, 5, 1]
    with pytest.raises(ConfigError, match="--sort score: No line .* Choose from: reward"):
        rank_lines(sweep, "score")


def test_a_failed_line_is_last_whatever_its_score():
    sweep = sweep_of(
        {"state": "failed", "metrics": {"loss": 0.1}},
        {"metrics": {"loss": "NaN"}},
        {"metrics": {"loss": 2.0}},
    )
    assert list(rank_lines(sweep).scores) == [3, 2, 1]
    assert list(rank_lines(sweep, "loss", descending=True).scores) == [3, 2, 1]


def test_lines_are_ranked_by_the_saved_model(capsys):
    def line(last, saved):
        best = BestModel(metric="f1", greater_is_better=True, step=4, metrics={"f1": saved})
        return {"metrics": {"f1": last, "eval_loss": 1 - last}, "best": best}

    sweep = sweep_of(line(0.7, 0.7), line(0.1, 0.9), line(0.5, 0.8))
    print_sweep(sweep, rank_lines(sweep))
    text = capsys.readouterr().out
    assert [int(row.split()[0]) for row in text.splitlines()[1:4]] == [2, 3, 1]
    assert "line 2 has the highest f1: 0.9000, with its best model, from step 4." in text
    assert sweep.lines[2].metrics["f1"] == 0.1


MIXED = " For lines without a best model, the last value counts."


@pytest.mark.parametrize(
    ("best_scores", "metric", "expected"),
    [
        ((None, None), "", "line 1 has the lowest last eval loss: 0.4700."),
        ((0.45, 0.41), "", "line 2 has the lowest eval loss: 0.4100, with its best model, from step 1."),
        (
            (None, 0.41),
            "",
            f"line 2 has the lowest eval loss: 0.4100, with its best model, from step 1.{MIXED}",
        ),
        ((None, 0.5), "", f"line 1 has the lowest eval loss: 0.4700.{MIXED}"),
        ((0.45, 0.41), "loss", "line 1 has the lowest last loss: 0.4700."),
    ],
)
def test_the_summary_says_when_it_compares_last_values(best_scores, metric, expected):
    def line(last, score):
        fields = {"metrics": {"val_loss": last, "loss": last}}
        if score is not None:
            fields["best"] = BestModel(
                metric="val_loss", greater_is_better=False, step=1, metrics={"val_loss": score}
            )
        return fields

    sweep = sweep_of(*map(line, (0.47, 0.54), best_scores))
    assert tables.best_line(sweep, rank_lines(sweep, metric)) == f" Of the finished lines, {expected}"


def test_a_job_has_the_metrics_of_rank_0_and_the_first_error():
    first = status(JobState.FAILED, step=5, metrics={"f1": 0.5}, error="KeyError", ended_ago_s=9.0)
    second = status(JobState.FAILED, step=6, error="RankLost", ended_ago_s=8.0)
    [run] = as_runs([Job({B: second, A: first})])
    assert (run.metrics, run.error) == ({"f1": 0.5}, "KeyError")


@pytest.mark.parametrize("width", [80, 200])
def test_many_metrics_fit_the_terminal(capsys, monkeypatch, width):
    monkeypatch.setattr(tables, "width_limit", lambda: width)
    metrics = {f"eval_精度_{number}": number / 7 for number in range(32)}
    sweep = sweep_of({"metrics": metrics | {"flos_per_sample": 1.0}}, {"metrics": metrics})
    print_sweep(sweep, rank_lines(sweep))
    text = capsys.readouterr().out
    assert max(map(cell_len, text.splitlines())) <= width
    assert set(text.split()) >= metrics.keys()
    assert "flos" not in text


def test_each_cause_is_printed_once(capsys):
    failed = {"state": "failed", "exit_code": 1, "detail": exit_text(1), "error": "KeyError: \x1b[2J"}
    stopped = {"state": "stopped", "detail": "It has reached its time limit."}
    sweep = sweep_of(failed, failed, stopped, failed, stopped)
    print_sweep(sweep, rank_lines(sweep))
    named = capsys.readouterr().out
    assert "Lines 1-2,4 (failed): KeyError" in named
    tables.print_jobs([sweep], everything=False)
    for text in (named, capsys.readouterr().out):
        assert [text.count(part) for part in ("KeyError", "time limit", "\x1b")] == [1, 1, 0]


@pytest.mark.parametrize(
    ("text", "prefix"),
    [(text, "'") for text in ("=1+1", "+A1", "-1+A1", "@SUM(A1)", "\t=1", "\r=1", " =1")]
    + [(text, "") for text in ('a "b", c\nd', "größe 精度", "-0.5", "a;=1")],
)
def test_text_stays_text_in_csv(text, prefix):
    line = {"state": "failed", "arguments": [f"--x={text}"], "error": text, "metrics": {text: -1.5}}
    sweep = sweep_of(line, {"arguments": []})
    file = io.StringIO(sweep_csv(sweep, rank_lines(sweep)), newline="")
    first, second = csv.DictReader(file, quoting=csv.QUOTE_NONNUMERIC)
    assert all(header[0].isalpha() for header in first)
    assert first["arg:--x"] == first["error"] == prefix + text
    assert (first[f"metric:{text}"], second[f"metric:{text}"]) == (-1.5, "")
