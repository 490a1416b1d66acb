"""The arithmetic: reducing contributions in a fixed order, the same bits everywhere."""
