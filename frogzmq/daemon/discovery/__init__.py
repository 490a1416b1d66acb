"""Which machines are known, and where they are."""
