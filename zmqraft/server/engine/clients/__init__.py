"""Client RPCs: updates, reads, membership changes, entry streams and quotas."""
