"""Keeps frozen weights that do not fit on the training device in RAM or on disk, and reads them on demand.

This package knows nothing about teams or about a model library. ``placement`` chooses a tier for each block,
``collector`` replaces its weights with the stand-ins of ``tensor`` while a loader runs, and ``stream`` reads
their values one block ahead.
"""
