"""The commands for jobs on other machines: ``frogzmq run --on``, ``jobs``, ``logs`` and ``stop``."""
