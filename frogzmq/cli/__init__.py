"""The ``frogzmq`` command line. Each command imports its dependencies when it runs, to keep startup fast."""
