"""Runs unedited programs as teams or on the frogzmq backend, for ``frogzmq run --team`` and ``--as-backend``.

The launcher puts ``startup/`` on ``PYTHONPATH``, so every Python process of the program installs the hooks.
"""
