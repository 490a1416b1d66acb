"""What a team keeps equal: named by content, handed to newcomers, kept on disk."""
