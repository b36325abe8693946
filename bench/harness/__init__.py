"""Shared infrastructure: processes, clusters, the load generator, options and reports."""
