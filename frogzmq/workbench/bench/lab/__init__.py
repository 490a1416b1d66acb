"""``frogzmq lab bench``: benchmarks all_reduce in a lab, which is an emulated network of machines."""
