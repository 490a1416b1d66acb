"""Elastic, fault-tolerant training. ``team.py`` is the public interface, and ``protocol/`` the logic."""
