"""A running peer: its threads, its parts, and the adapter for state machines."""
