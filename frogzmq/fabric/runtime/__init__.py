"""How ranks, commands and the peer find and manage this machine's peer process."""
