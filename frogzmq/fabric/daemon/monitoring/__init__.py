"""Monitoring: status snapshots, the event log and the event stream. Training does not depend on these."""
