"""``frogzmq bench``: compares frogzmq with other backends on this machine, alternating between them."""
