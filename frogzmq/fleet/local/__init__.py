"""The launcher behind ``frogzmq run``, which starts and watches the ranks on this machine."""
