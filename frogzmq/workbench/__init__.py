"""Tools to try and to measure frogzmq: a simulator, a lab of emulated lines, benchmarks, campaigns."""
