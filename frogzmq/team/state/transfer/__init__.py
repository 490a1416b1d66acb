"""Copies the state, or the results of recent steps, to a member that catches up."""
