"""Prepares a launch, and starts or queues its jobs."""
