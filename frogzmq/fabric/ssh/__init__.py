"""How this machine reaches others over SSH: their logins, and tunnels to their peers."""
