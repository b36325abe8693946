"""Connects replicated objects to a Raft cluster. docs/design.md, "Transactions", follows a call through these modules.

Every process that calls objects has a `CallSession` (`caller.session`), which sends `messages` to the leader. A process
that also holds a copy of the state has an `Agent`, which owns these parts::

    Agent               the lifecycle: start, catch up, repair, close
      LocalCopy         the committed state
      Member            only in a voting peer: the state machine that Raft drives
        Leader          only while that peer leads: routes each request
          Writes        feeds the executor, and follows its proposals into the log
            Executor    runs commands, timers and migrations, and proposes their writes to the log
          ReadWorker    runs queries, and builds large responses
          Reads         holds all other reads until they can be answered
            Watches     sends the changes of tables
            Waiters     wakes the callers that wait for an item of a queue

The *peer's thread* runs Raft, so it must never block. Slow work and application code run in other threads, as
generators (see `leader.worker`). Clocks, threads and sockets are passed in, so the simulator runs the same code in
virtual time.

Terms that all modules use:

- A *store* is an immutable version of the state. It consists of named *spaces*, each a sorted map of encoded records.
- An *index* numbers the entries of the log, and a *revision* the transactions. One entry holds many transactions.
- A caller's *key* is its CURVE public key. The leader divides its time and memory fairly among the keys. In a cluster
  without keys, all callers have the key "".
- A process's *code* describes its version of an object's classes. The *gate* (`check_code`) compares the code with
  the stored schema before every access.
"""
