"""The sans-I/O parts that connect replicated objects to a cluster. See docs/design.md, "Transactions"."""
