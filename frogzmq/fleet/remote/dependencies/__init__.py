"""Reads the dependencies of a job, checks them before a launch, and installs them on a worker."""
