"""What this machine's uplink takes, and which chunk leaves when."""
