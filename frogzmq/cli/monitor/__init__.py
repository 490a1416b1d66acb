"""Cluster-wide monitoring: the terminal view, the web dashboard, Prometheus metrics and the event log."""
