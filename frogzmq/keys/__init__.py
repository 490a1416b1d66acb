"""Who this machine is and whom it trusts: its key pair, the list of known machines, join tokens.

Everything lies in ``keys/`` below one directory, readable by its owner only. What others can read is
refused, not repaired: it may be known already.
"""
