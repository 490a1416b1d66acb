"""Which machines are connected, by which link, and how many bytes may be under way on it."""
