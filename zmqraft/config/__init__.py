"""Peer settings: definition, validation and loading."""
