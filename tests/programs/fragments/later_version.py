"""Makes key_value_node.py act like a later version of zmqraft.

It announces a wider range of formats and another field, and has another field in its status. It still writes the
current format.
"""

import msgpack

from zmqraft.replicated import messages
from zmqraft.replicated.agent import member
from zmqraft.replicated.caller import session as requests
from zmqraft.replicated.store import formats

formats.SUPPORTED = range(formats.FORMAT, formats.FORMAT + 2)


def encode_request(operation):
    message_type, (header, body) = messages.encode_request(operation)
    if isinstance(operation, messages.Announce):
        header = formats.PREFIX + msgpack.packb([*msgpack.unpackb(header[2:]), {"later": True}])
    return message_type, [header, body]


requests.encode_request = encode_request
member_status = member.Member.status
member.Member.status = lambda self: member_status(self) | {"later": [1]}
