"""The sans-I/O server: frames and the time come in, frames go out."""
