"""The protocol of a team member, without I/O. Start reading at ``machine.py``."""
