"""The compiled twins of zmqraft's hot modules, installed as ``zmqraft._speedups`` (docs/design.md, "Compiled modules").

Do not import them from here. `zmqraft._accel` chooses between them and their pure twins.
"""
