"""Which differences between the machines' files get a warning, and which versions need not be kept."""

import pytest

from frogzmq.fleet.remote.launcher.differences import Comparison
from frogzmq.fleet.remote.launcher.merging import Choice, Version

LOGS = ("train.log", "train.log.1", "log.txt", "train_log.csv", "logs/rank.txt", "tb/events.out.tfevents.1.a")
RESULTS = ("model.pt", "logs/model.pt", "logits.csv", "dialog.txt", "predictions.jsonl", "metrics.csv")


@pytest.mark.parametrize("path", [*LOGS, *RESULTS, "trainer/rng_state.pth"])
def test_only_results_get_a_warning_and_logs_are_kept(path):
    versions = [Version(name, True, {path: name, "trainer/training_args.bin": "same"}) for name in "ab"]
    comparison = Comparison(versions, {}, [Choice("b", path, "b")], {})
    assert bool(comparison.describe_differences("elsewhere")) == (path in RESULTS)
    assert comparison.is_routine(path) == (path not in (*LOGS, *RESULTS))
