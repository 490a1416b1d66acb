"""Messages between single ranks: ``send`` and ``recv``."""
