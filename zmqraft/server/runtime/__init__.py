"""The threads of a running peer, and offline operations on a stopped one."""
