"""The compiled modules, installed as ``zmqraft._speedups`` (docs/design.md, "Compiled modules").

Do not import them directly. `zmqraft._accel` selects between them and their pure-Python fallbacks.
"""
