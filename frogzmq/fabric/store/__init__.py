"""The content-addressed store on disk: files, directories, state dicts and checkpoints by BLAKE3 digest."""
