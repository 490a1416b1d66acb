"""The only code that pins memory, or copies gradients and states between an accelerator and the host.

``transfers`` has one way in each direction. Host tensors are always allocated with ``device="cpu"``, because
the script may have changed the default.
"""
