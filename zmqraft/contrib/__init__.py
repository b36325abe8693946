"""Backends for other packages. Most need an extra, such as ``django``, so none is imported here."""
