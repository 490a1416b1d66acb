"""``frogzmq bench --lan``: two machines with their own cores, on a link that the kernel rate-limits."""
