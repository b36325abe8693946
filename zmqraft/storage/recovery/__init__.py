"""Inspection, verification and repair of data files."""
