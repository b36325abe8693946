"""Peer sockets: binding, authentication, connection limits, links to other peers and the publisher."""
