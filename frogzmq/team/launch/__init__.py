"""What a team takes from the launcher or scheduler that has started it: its name and its machines."""
