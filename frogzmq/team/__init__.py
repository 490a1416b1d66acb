"""Training that goes on while machines come, go and differ in speed. Begin with ``team.py``."""
