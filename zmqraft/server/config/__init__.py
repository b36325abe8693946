"""Settings of a peer: their definition, validation and loading."""
