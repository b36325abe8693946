"""What only the leader does: it runs commands and timers, and serves reads and watches."""
