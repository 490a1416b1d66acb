"""Cluster membership and the tables that all peers replicate.

Membership uses the SWIM gossip protocol with the Lifeguard extensions, which reduce false reports of failure.
In this package, a *member* is a peer of the cluster, not a process of a ``Team``.

``anti_entropy``      the protocol that keeps the replicas of all tables equal
``hosts``             the known hosts as a replicated table
``members``           the member list, and which members monitor each other
``member_table``      the member list as a replicated table, and recovery from a network partition
``failure_detector``  direct and indirect probes, and round-trip estimates
``dissemination``     applying and spreading membership updates
``runtime``           the outbox, timers and timing parameters that these parts share
``swim``              the parts combined into one state machine, and its integration with a peer's links
"""
