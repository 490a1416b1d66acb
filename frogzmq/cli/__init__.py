"""The options, help and output of the ``frogzmq`` commands, including ``doctor`` and ``peek``'s dashboard.

Each command imports its dependencies when it runs, to keep startup fast.
"""
