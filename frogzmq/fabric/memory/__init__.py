"""Shared memory between a peer and its ranks, and the buffers of in-flight operations and messages."""
