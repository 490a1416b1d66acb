"""Starts programs on machines, and keeps frogzmq installed there.

``local`` starts, watches and restarts one machine's ranks (``frogzmq run``). ``remote`` runs jobs on other
machines (``frogzmq run --on``): the launcher, the workers, their queue, and a job's files and packages.
``install`` adds and upgrades machines over SSH, and writes their systemd units. ``device_checks`` tests a
machine's accelerators in processes of their own, which are the only ones here that import PyTorch.
"""
