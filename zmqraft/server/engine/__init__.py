"""The sans-I/O server: frames and the current time go in, and frames come out."""
