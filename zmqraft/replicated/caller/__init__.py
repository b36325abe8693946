"""The caller's side of commands and queries: batching them, sending them to the leader, and retrying them."""
