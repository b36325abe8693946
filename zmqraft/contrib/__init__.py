"""Backends for other packages. Each one requires the extra of its name, so none is imported here."""
