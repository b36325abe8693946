"""Backends for other packages. Each backend needs an extra, such as ``zmqraft[django]``, so none is imported here."""
