"""Shared memory between a peer and its ranks, and the buffers of what is under way."""
