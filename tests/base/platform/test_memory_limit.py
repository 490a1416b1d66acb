"""The limits of a process's cgroup and its ancestors cap the available memory."""

from __future__ import annotations

import pytest

from frogzmq.base.platform import cgroups, shared_memory

V1_UNLIMITED = 9223372036854771712


def v2(limit="max", used=0, cached=0, high="max"):
    stat = f"anon 1\nactive_file {cached // 2}\ninactive_file {cached // 2}\nshmem 7"
    return {"memory.max": limit, "memory.high": high, "memory.current": used, "memory.stat": stat}


def v1(limit=V1_UNLIMITED, used=0, cached=0, inherited=V1_UNLIMITED):
    stat = f"inactive_file 0\nhierarchical_memory_limit {min(limit, inherited)}\n"
    stat += f"total_active_file {cached // 2}\ntotal_inactive_file {cached // 2}"
    return {"memory.limit_in_bytes": limit, "memory.usage_in_bytes": used, "memory.stat": stat}


LAYOUTS = {
    "no cgroups": ([], {}, None),
    "v2 without a limit": (["0::/job"], {"job": v2(used=300)}, None),
    "v2 in a container": (["0::/"], {"": v2(1000, used=300)}, 700),
    "v2 with page cache": (["0::/job"], {"job": v2(1000, used=1000, cached=600)}, 600),
    "v2 with a limit on an ancestor": (["0::/job/step/task"], {"job": v2(1000), "job/step": v2()}, 1000),
    "v2 with a busy sibling": (["0::/user/job"], {"user": v2(5000, used=4800), "user/job": v2(1000)}, 200),
    "v2 with a throttling limit": (["0::/job"], {"job": v2(1000, high=800)}, 800),
    "v2 beyond its limit": (["0::/job"], {"job": v2(high=800, used=900)}, 0),
    "v2 with the host's path": (["0::/docker/abc"], {"": v2(1000)}, 1000),
    "another cgroup": (["0::/mine"], {"other": v2(1000)}, None),
    "a damaged file": (["0::/a/b"], {"a": v2(1000), "a/b": v2(10) | {"memory.current": ""}}, 1000),
    "v1 without a limit": (["4:memory:/job"], {"memory/job": v1(used=300)}, None),
    "v1 with page cache": (["4:memory:/job", "0::/"], {"memory/job": v1(1000, used=900, cached=400)}, 500),
    "v1 with a busy sibling": (
        ["3:cpu:/other", "4:memory:/user/job"],
        {"memory/user": v1(5000, used=4800), "memory/user/job": v1(1000), "memory/other": v1(10)},
        200,
    ),
    "v1 without statistics": (
        ["4:memory:/"],
        {"memory": {"memory.limit_in_bytes": 1000, "memory.usage_in_bytes": 300}},
        700,
    ),
    "v1 with the host's path": (["4:memory:/docker/abc"], {"memory": v1(1000, used=300)}, 700),
    "v1 with an invisible ancestor": (["4:memory:/pod/abc"], {"memory": v1(used=300, inherited=1000)}, 700),
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_available_memory_follows_the_tightest_cgroup(tmp_path, monkeypatch, layout):
    lines, groups, expected = LAYOUTS[layout]
    for group, files in groups.items():
        (tmp_path / group).mkdir(parents=True, exist_ok=True)
        for name, content in files.items():
            (tmp_path / group / name).write_text(f"{content}\n")
    monkeypatch.setattr(cgroups, "CGROUP_ROOT", tmp_path)
    monkeypatch.setattr(cgroups, "control_groups_of", lambda pid: lines)
    if expected is None:
        assert 1 << 20 < shared_memory.available_memory() < 1 << 50
    else:
        assert shared_memory.available_memory() == expected
