"""One thread wakes a queue's executor while another one replaces it. On free-threaded Python, that needs a lock."""

from concurrent.futures import ThreadPoolExecutor

from zmqraft.server.engine.queues import CommandQueue, Wakeup

commands = CommandQueue(1, Wakeup(), 10, 1000)


def add_commands() -> None:
    for _ in range(200_000):
        commands.add_local(b"id", 0.0)
        for number, *_ in commands.take(0):
            commands.discard(number)


with ThreadPoolExecutor(1) as pool:
    adding = pool.submit(add_commands)
    while not adding.done():
        commands.executor = Wakeup()
        commands.executor = None
    adding.result()
