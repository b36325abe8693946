"""The leader's side of replicated objects: running commands and timers, and serving reads and watches."""
