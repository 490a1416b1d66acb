"""Streaming DiLoCo: a team whose steps are exchanges of fragments, made beside the training."""
