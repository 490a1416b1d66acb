"""The totals of a metric's parts give the value that NumPy computes from all of them."""

from __future__ import annotations

import math

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from frogzmq.fabric.wire.limits import TEAM_METRICS_BYTES
from frogzmq.fabric.wire.team import LoggedMetrics, MetricTotal, Reduction
from frogzmq.team.metrics import MetricLog
from frogzmq.team.totals import deviation_of, mean_of, reduce_totals


def statistics(values):
    functions = {"mean": np.mean, "min": np.min, "max": np.max, "sum": np.sum}
    result = {name: float(function(values)) if values else math.nan for name, function in functions.items()}
    return result | {"std": float(np.std(values, ddof=1)) if len(values) > 1 else math.nan}


def transmitted_totals(values):
    own, count = statistics(values), len(values)
    totals = {name: MetricTotal(own[name], count, Reduction[name.upper()]) for name in ("min", "max", "sum")}
    totals |= {"mean": mean_of(own["mean"], count), "std": deviation_of(own["std"], own["mean"], count)}
    return LoggedMetrics.model_validate_json(LoggedMetrics(totals=totals).model_dump_json()).totals


@given(st.lists(st.lists(st.floats(-100, 100) | st.just(math.nan), max_size=4), min_size=1, max_size=4))
def test_the_parts_give_the_statistics_of_all_values(parts):
    expected = statistics([value for part in parts for value in part])
    assert reduce_totals(map(transmitted_totals, parts)) == pytest.approx(expected, abs=1e-4, nan_ok=True)


@pytest.mark.parametrize("prefix", ["", '"\n', "\N{FROG FACE}" * 20])
def test_the_accepted_metrics_fit_into_a_heartbeat(prefix):
    longest = -1.2345678901234567e-100
    total = MetricTotal(longest, longest, Reduction.DEVIATION, longest)
    log = MetricLog()
    log.pending = log.check({f"{prefix}{index}": total for index in range(1000)}, 1.0) | {"loss": total}
    assert TEAM_METRICS_BYTES / 3 < len(log.encoded()) <= TEAM_METRICS_BYTES
