"""The content-addressed store: chunks and manifests by BLAKE3 digest."""
