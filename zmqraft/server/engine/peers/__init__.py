"""RPCs between peers: elections, replication, snapshots and admission.

A peer that has started without data may vote only after its *admission*; see docs/protocol.md, "Admission".
"""
