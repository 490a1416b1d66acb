"""The fixed timeouts and intervals of a team. The user's own ``timeout`` is in each member's heartbeat."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Timeouts:
    """How long a member waits for each kind of event, in seconds.

    Attributes:
        discovery_s: How long a process listens for other members before it starts a team.
        announced_nodes_s: How long it waits instead for the nodes that a launcher has announced.
        heartbeat_interval_s: The time between two heartbeats if nothing changes.
        heartbeat_timeout_s: How long a member can be silent before it counts as lost. This is shorter than in
            a fixed-size job, because a member that is excluded by mistake only has to catch up.
        loading_grace_s: How long a member can load a batch while others wait, before it withdraws.
        withdrawal_margin_s: A healthy member waits this much longer than the user's timeout, so that a stuck
            member withdraws first.
        group_formation_s: How long the members of a view wait for its process group. They have already
            agreed, so only their peers have to connect.
        broken_link_s: How long two members must miss each other before their link counts as broken.
            Connections to a new member do not all open at the same moment.
        outscored_s: How long a neighbor must advertise a better clique before this member goes on standby.
        rank_return_s: Extra time for a required rank to return, so that it gets as long as in a fixed job.
        request_latency_s: The time for a request to reach all donors, so that they copy the state of the
            same step.
        poll_interval_s: How often a waiting thread checks what no event would tell it.
    """

    discovery_s: float = 2.0
    announced_nodes_s: float = 60.0
    heartbeat_interval_s: float = 0.5
    heartbeat_timeout_s: float = 10.0
    loading_grace_s: float = 60.0
    withdrawal_margin_s: float = 15.0
    group_formation_s: float = 30.0
    broken_link_s: float = 5.0
    outscored_s: float = 2.0
    rank_return_s: float = 5.0
    request_latency_s: float = 0.3
    poll_interval_s: float = 0.1
