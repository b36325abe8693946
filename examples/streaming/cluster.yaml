raft:
  secret: events
  peers:
    - {id: a, url: "tcp://127.0.0.1:8047", pub: "tcp://127.0.0.1:8048"}
    - {id: b, url: "tcp://127.0.0.1:8147", pub: "tcp://127.0.0.1:8148"}
    - {id: c, url: "tcp://127.0.0.1:8247", pub: "tcp://127.0.0.1:8248"}
  data:
    path: data
    appendIdToPath: true
    compact:
      keepBytes: 67108864  # the newest 64 MiB stay readable
      discard: true  # older entries may be deleted
