"""Describes what a script trains as text fields, which ``team.protocol.setups`` compares between members."""
