"""Peers, executors and sessions in virtual time, without threads or sockets."""
