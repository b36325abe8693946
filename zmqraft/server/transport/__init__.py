"""The sockets of a peer: binding, authentication, connection limits, links to other peers and the publisher."""
