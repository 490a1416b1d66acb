"""This machine's identity and the machines it trusts: its key pair, known hosts and invite tokens.

All files are in the ``keys/`` subdirectory of the state directory (see ``runtime.directories``), and only
their owner may access them. A file with wider permissions is rejected instead of fixed, because its content
may already have leaked.
"""
