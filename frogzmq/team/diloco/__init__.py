"""Streaming DiLoCo as a team whose replicated state is the anchor, and whose step exchanges one fragment.

The algorithm itself is in `frogzmq.algorithms.diloco`.
"""
