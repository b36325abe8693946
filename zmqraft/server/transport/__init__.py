"""The sockets of a peer: binding, authentication, links to other peers and the publisher."""
