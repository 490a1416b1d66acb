"""``frogzmq lab bench``: benchmarks all_reduce over the emulated links of a lab."""
