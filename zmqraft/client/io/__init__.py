"""The sockets, threads and queues that drive a client session."""
