"""``frogzmq lab bench``: the benchmark over a lab's lines."""
