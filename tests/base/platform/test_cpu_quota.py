"""A cgroup's CPU quota limits the number of usable CPUs."""

from __future__ import annotations

import pytest

from frogzmq.base.platform import cgroups, processes

V1 = {"cpu/cpu.cfs_period_us": "100000\n"}


@pytest.mark.parametrize(
    ("groups", "files", "count"),
    [
        pytest.param([], {}, 16, id="no cgroups"),
        pytest.param(["0::/"], {"cpu.max": "max 100000\n"}, 16, id="no quota"),
        pytest.param(["0::/"], {"cpu.max": "200000 100000\n"}, 2, id="docker run --cpus 2"),
        pytest.param(["0::/"], {"cpu.max": "25000 100000\n"}, 1, id="less than one CPU"),
        pytest.param(["0::/"], {"cpu.max": "6400000 100000\n"}, 16, id="more than the affinity"),
        pytest.param(
            ["0::/user.slice/peer:1.service"],
            {"user.slice/cpu.max": "350000 100000\n", "user.slice/peer:1.service/cpu.max": "800000 100000\n"},
            4,
            id="the parent has a lower quota",
        ),
        pytest.param(["0::/mine"], {"other/cpu.max": "100000 100000\n"}, 16, id="another cgroup"),
        pytest.param(["0::/"], {"cpu.max": ""}, 16, id="an empty file"),
        pytest.param(["3:cpu,cpuacct:/"], V1 | {"cpu/cpu.cfs_quota_us": "-1\n"}, 16, id="v1 without a quota"),
        pytest.param(
            ["4:cpuset:/", "3:cpu,cpuacct:/docker/abc", "0::/"],
            V1 | {"cpu/cpu.cfs_quota_us": "300000\n"},
            3,
            id="v1 in a container that sees the host's path",
        ),
    ],
)
def test_usable_cpus_follow_the_lowest_quota(tmp_path, monkeypatch, groups, files, count):
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.setattr(cgroups, "CGROUP_ROOT", tmp_path)
    monkeypatch.setattr(cgroups, "control_groups_of", lambda pid: groups)
    monkeypatch.setattr(processes, "usable_cpus", lambda: set(range(16)))
    assert processes.usable_cpu_count() == count
