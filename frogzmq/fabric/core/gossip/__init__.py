"""Cluster membership and the tables that all peers replicate.

Membership uses the SWIM gossip protocol with the Lifeguard extensions, which reduce false reports of failure.
In this package, a *member* is a peer of the cluster, not a process of a ``Team``.
"""
