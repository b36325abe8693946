name: Bug report
description: An error, an incorrect result, or misleading documentation
body:
  - type: textarea
    id: what
    attributes:
      label: What did you do, what happened, and what did you expect?
      description: A minimal reproduction helps most. For a simulator failure, the seed and the version are enough.
    validations:
      required: true
  - type: input
    id: version
    attributes:
      label: Output of `zmqraft --version`
      placeholder: zmqraft 0.4.0 (compiled for Python 3.13)
    validations:
      required: true
  - type: textarea
    id: logs
    attributes:
      label: Peer logs
      description: Include all peers, starting a minute before the problem. Redact secrets and keys.
      render: text
  - type: markdown
    attributes:
      value: If acknowledged data is missing or corrupt, back up the data directories of all peers before you restart them.
