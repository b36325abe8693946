"""Checks this version against the previous release. See "The previous release" in tests/README.md."""
