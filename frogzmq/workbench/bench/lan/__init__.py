"""``frogzmq bench --lan``: two machines with one core each, on a link that the kernel rate-limits."""
