"""Clusters of real peers, in this process or in child processes, and clients for them."""
