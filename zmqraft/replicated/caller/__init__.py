"""What a caller does: it batches calls, sends them to the leader, and retries."""
