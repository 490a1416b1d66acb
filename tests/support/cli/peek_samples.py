"""A sample of the snapshot that a peer returns to ``frogzmq peek``."""

from __future__ import annotations

from typing import Any

from frogzmq.fabric.client.snapshot import PeerSnapshot


def complete_snapshot(**changes: Any) -> dict[str, Any]:
    """Return the sample with ``changes``, and with the keys that only ``PeerSnapshot`` requires."""
    fabric = {"port": 29650, "bulk_port": 0, "encrypted": True, "allowed_keys": 0}
    return full_snapshot() | {"fabric": fabric, "former_names": [], "jobs": []} | changes


def parsed_snapshot(**changes: Any) -> PeerSnapshot:
    return PeerSnapshot.parse(complete_snapshot(**changes))


def full_snapshot() -> dict[str, Any]:
    """Return the snapshot of peer alpha, with one machine up, one down, and two operations in flight."""
    member = {
        "watched": False,
        "rtt_s": None,
        "estimated_rtt_s": None,
        "started_s": 0,
        "refuted": 0,
        "reason": "",
    }
    return {
        "protocol": 1,
        "uptime_s": 192.0,
        "publishes": "ipc:///run/frogzmq/pub.sock",
        "me": {
            "peer": "a" * 16,
            "name": "alpha",
            "instance": "i1",
            "version": "0.1.0",
            "python": "3.11.7",
            "endpoints": ["tcp://192.0.2.1:29650"],
        },
        "process": {"pid": 4242, "rss_bytes": 50 << 20, "cpu_s": 1.5},
        "processes": [
            {"pid": 4243, "rank": True, "version": "0.1.0", "torch": "2.13.0", "python": "3.11.7"},
            {"pid": 4244, "rank": True, "version": "0.1.0", "torch": "2.13.0", "python": "3.11.7"},
            {"pid": 4245, "rank": True, "version": "0.1.0", "torch": "2.14.1", "python": "3.12.1"},
            {"pid": 4246, "rank": False, "version": "0.1.0", "torch": "", "python": "3.11.7"},
        ],
        "peers": [
            {
                "peer": "b" * 16,
                "name": "beta",
                "version": "0.2.0",
                "python": "3.13.1",
                "state": "up",
                "endpoint": "tcp://192.0.2.2:29650",
                "rtt_s": 0.031,
                "heard_s_ago": 0.4,
                "sent_bytes_per_s": 3 << 20,
                "received_bytes_per_s": 0,
            },
            {
                "peer": "c" * 16,
                "name": "gamma",
                "state": "down",
                "endpoint": "",
                "rtt_s": None,
                "heard_s_ago": None,
                "reason": "silent for 10 s",
                "tried": {"tcp://192.0.2.3:1": "refused"},
            },
        ],
        "swarm": {
            "living": 3,
            "members": [
                member | {"peer": "a" * 16, "name": "alpha", "state": "self"},
                {
                    "peer": "b" * 16,
                    "name": "beta",
                    "state": "alive",
                    "watched": True,
                    "rtt_s": 0.031,
                    "estimated_rtt_s": 0.03,
                    "started_s": 1.7e9,
                    "refuted": 2,
                    "reason": "",
                },
                member | {"peer": "d" * 16, "name": "delta", "state": "alive", "estimated_rtt_s": 0.18},
                member
                | {
                    "peer": "c" * 16,
                    "name": "gamma",
                    "state": "dead",
                    "reason": "no response (reported by beta)",
                },
            ],
        },
        "groups": [
            {
                "gid": "0" * 32,
                "job": "run-7",
                "name": "default",
                "size": 4,
                "mode": "auto",
                "order": "machine",
                "state": "running",
                "error": "",
                "ops_done": 118,
                "hosts": [
                    {"peer": "a" * 16, "name": "alpha", "ranks": [0, 1]},
                    {"peer": "b" * 16, "name": "beta", "ranks": [2, 3]},
                ],
                "waits": {
                    "began_at": 10.0,
                    "time_s": 20.0,
                    "for": [
                        {"ranks": [1], "peer": "a" * 16, "local": True, "waited_s": 14.2, "share": 0.71},
                        {"ranks": [2, 3], "peer": "b" * 16, "local": False, "waited_s": 3.6, "share": 0.18},
                        {"ranks": [0], "peer": "a" * 16, "local": True, "waited_s": 0.02, "share": 0.001},
                    ],
                },
                "ops_in_flight": 2,
                "ops": [
                    {
                        "seq": 119,
                        "what": "all_reduce(SUM) of float32[1000]",
                        "mode": "faithful",
                        "age_s": 0.05,
                        "pieces": 8,
                        "pieces_done": 3,
                        "observed": [
                            {"ranks": [0, 1], "peer": "a" * 16, "local": True, "at_s": 0.0312},
                            {"ranks": [2, 3], "peer": "b" * 16, "local": False, "at_s": 0.0021},
                        ],
                        "missing": [],
                    },
                    {
                        "seq": 120,
                        "what": "not called on this machine yet",
                        "mode": "",
                        "age_s": 0.01,
                        "pieces": 0,
                        "pieces_done": 0,
                        "observed": [],
                        "missing": [0, 1, 3],
                    },
                ],
                "mail": {
                    "sent": 3,
                    "received": 1,
                    "waits": 2,
                    "waiting": [
                        {
                            "what": "send",
                            "rank": 0,
                            "peer_rank": 3,
                            "tag": 17,
                            "bytes": 5 << 20,
                            "dtype": "bfloat16",
                            "age_s": 2.0,
                        },
                        {
                            "what": "recv",
                            "rank": 1,
                            "peer_rank": -1,
                            "tag": 4,
                            "bytes": 4,
                            "dtype": "int32",
                            "age_s": 1.0,
                        },
                    ],
                },
                "recent": [
                    {
                        "seq": 118,
                        "what": "barrier",
                        "observed": [{"ranks": [2], "peer": "b" * 16, "local": False, "at_s": 0.5}],
                    }
                ],
            }
        ],
        "past_groups": [],
        "gather_cache": {"used_bytes": 0, "max_bytes": 0},
        "arena": {
            "max_bytes": 1 << 33,
            "leased_bytes": 64 << 20,
            "fallback": True,
            "places": [{"directory": "/dev/shm/frogzmq-1", "used_bytes": 128 << 20}],
        },
        "counters": {
            "chunks_sent": 17,
            "chunk_bytes_sent": 1 << 20,
            "drops": 0,
            "rejected_by_peer": {"b": 2},
        },
    }
