"""A running peer: its threads, its parts, the adapter for state machines, and log repair."""
