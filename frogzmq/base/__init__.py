"""Utilities that every other package may use. They know nothing about peers, jobs or PyTorch.

``platform`` has all code that differs between Linux, macOS and Windows. The other modules hold the shared
types, digests, file helpers, logging, and the formatting of sizes and lists in messages.
"""
