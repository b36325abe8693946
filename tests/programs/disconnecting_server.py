"""A server that repeatedly disconnects while the client is reading."""

import threading
import time

import zmq

from zmqraft.client.io.sockets import ZmqSocketBase

with zmq.Context() as servers, zmq.Context() as clients:
    for _ in range(5):
        router = servers.socket(zmq.ROUTER)
        router.linger = 0
        router.sndhwm = 0
        port = router.bind_to_random_port("tcp://127.0.0.1")
        with ZmqSocketBase(zmq.DEALER, clients, f"tcp://127.0.0.1:{port}") as client:
            while not client.try_send([b"hello"]):
                time.sleep(0.001)
                client.advance(time.monotonic())
            identity = router.recv_multipart()[0]
            for _ in range(200):
                router.send_multipart([identity, *[b"frame"] * 200])
            closing = threading.Thread(target=router.close)
            closing.start()
            while client.socket.poll(20):
                client.receive()
            closing.join()
print("survived")
