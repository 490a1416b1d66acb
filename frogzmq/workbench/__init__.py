"""Tests and measures frogzmq: benchmarks, emulated networks, simulated gossip and faults."""
