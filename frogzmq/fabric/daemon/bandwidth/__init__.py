"""Uplink measurement, chunk scheduling and pacing, and detection of path MTU black holes."""
