"""Starts, follows and stops jobs on workers, and brings their results back."""
