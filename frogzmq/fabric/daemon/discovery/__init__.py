"""Known hosts, pairing by invite token, machine names, and discovery on the LAN."""
