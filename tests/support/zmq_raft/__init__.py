"""Runs zmq-raft for Node.js, and reads or imitates what it writes."""
