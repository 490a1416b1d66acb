"""The estimates, recommendations and argument errors of ``frogzmq plan``."""

from __future__ import annotations

from pathlib import Path

import pytest
from support.commands import frogzmq

from frogzmq.cli.plan import MachineLink, estimate_costs


def test_estimates_match_measurements_on_the_homes_layout() -> None:
    gloo, ddp, *_ = estimate_costs(
        64_000_000, [MachineLink("", up * 1e6, up * 5e6) for up in (20, 30, 40, 50)], 1.0
    )
    assert (gloo.line_s, ddp.line_s) == pytest.approx((41.5, 22.7), rel=0.05)


@pytest.mark.parametrize(
    ("arguments", "recommended"),
    [
        ("100MB --machines 10Gbit,10Gbit", "DDP,"),
        ("25M --machines 1Gbit,1Gbit", "QuantizedState(bits=8)"),
        ("25m --machines 1Gbit:500Mbit,1Gbit", "QuantizedState(bits=4)"),
        ("100MB --machines homes", "DiLoCo(every=30, fragments=4, bits=4)"),
        ("1.3B --machines homes --step 2", "DiLoCo(every=320, fragments=4, bits=4)"),
    ],
)
def test_recommends_the_viable_method_closest_to_ddp(
    tmp_path: Path, arguments: str, recommended: str
) -> None:
    assert f"Recommended: {recommended}" in frogzmq(tmp_path, "plan", *arguments.split())


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("100", "MODEL-SIZE"),
        ("0MB", "MODEL-SIZE"),
        ("1GB", "--machines"),
        ("1GB --step 0", "--step"),
        ("1GB --machines 20,30", "UP:DOWN"),
        ("1GB --machines 20Mbit", "At least two machines"),
    ],
)
def test_error_names_the_invalid_argument(tmp_path: Path, arguments: str, expected: str) -> None:
    assert expected in frogzmq(tmp_path, "plan", *arguments.split(), code=2)
