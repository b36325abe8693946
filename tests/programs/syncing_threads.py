"""Three threads that write and sync forever. The argument is the prefix of their files."""

import os
import sys
import threading


def sync(number):
    with open(f"{sys.argv[1]}-{number}", "wb", buffering=0) as file:
        while True:
            file.write(b"x")
            os.fdatasync(file.fileno())


for number in range(3):
    threading.Thread(target=sync, args=(number,)).start()
