"""Chaos tests: clusters of real processes with random faults, and clients whose histories are checked.

`schedule` generates the faults from a seed, and `faults` injects them. `cluster` starts and stops the processes, and
`network` cuts the links between them. `client` generates the workload, and `history` checks its results. `run` is one
run, and `command` starts many.
"""
