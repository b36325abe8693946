"""Client RPCs: updates, reads, membership changes and entry streams."""
