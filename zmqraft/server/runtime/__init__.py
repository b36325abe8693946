"""The peer runtime, and offline operations on a stopped peer."""
