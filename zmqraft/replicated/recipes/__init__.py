"""Ready-made replicated objects."""
