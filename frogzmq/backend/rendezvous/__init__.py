"""Rendezvous for each mechanism that torch offers: init methods, stores and ``torchrun``."""
