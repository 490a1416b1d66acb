"""How ranks meet, by every way that torch has for it."""
