"""Tests and measures frogzmq: benchmarks, emulated networks, simulated gossip, faults and device checks."""
