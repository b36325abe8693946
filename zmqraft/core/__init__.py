"""The Raft algorithm, free of I/O, clocks and threads. Start reading at `zmqraft.core.raft`."""
