"""The deployment files in examples/tickets. These tests run only with `pytest tests/deploy`."""
