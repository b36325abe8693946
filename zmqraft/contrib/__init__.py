"""Backends for other packages. Most need an extra, such as ``zmqraft[django]``, so none is imported here."""
