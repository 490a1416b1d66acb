"""``frogzmq doctor``: checks of this machine, its connections and its accelerator."""
