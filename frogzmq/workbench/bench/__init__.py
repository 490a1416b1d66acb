"""``frogzmq bench``: frogzmq and another backend, alternating in one run on this machine."""
