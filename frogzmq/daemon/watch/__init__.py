"""What a peer tells whoever looks. Training needs none of it."""
