"""RPCs between peers: elections, replication, snapshots and admission."""
