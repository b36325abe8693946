"""``python -m bench features``: the time of every interface that users call, beside a reference.

The rows also run with older releases of zmqraft, so they use only its public API.
"""
