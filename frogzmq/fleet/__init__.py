"""Starts programs on machines, and keeps frogzmq installed there. Nothing here imports PyTorch.

``local`` starts, watches and restarts one machine's ranks (``frogzmq run``). ``remote`` runs jobs on other
machines (``frogzmq run --on``): the launcher, the workers, their queue, and a job's files and packages.
``install`` adds and upgrades machines over SSH, and writes their systemd units.
"""
