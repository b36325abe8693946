/* The one type of zmq.h that we need, because the pyzmq wheel does not contain that header. For zmq_io.pxd. */

#ifndef ZMQRAFT_ZMQ_MESSAGE_H
#define ZMQRAFT_ZMQ_MESSAGE_H

typedef union { unsigned char opaque[64]; void *aligned; } zmqraft_msg_t;

#endif
