"""The one list of runs that ``frogzmq jobs``, ``frogzmq peek`` and the dashboard show."""
