"""Reads the documentation, and drives its examples."""
