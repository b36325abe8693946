"""Samples of every format that zmqraft stores or sends. See "Golden files" in tests/README.md."""
