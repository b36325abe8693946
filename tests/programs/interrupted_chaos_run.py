"""A chaos run that is interrupted twice.

The first signal arrives after its second client has started but before it is registered, and the second one during the
cleanup.
"""

import os
import signal
import subprocess

from chaos.run import main

execute, wait = subprocess.Popen._execute_child, subprocess.Popen.wait


def execute_and_interrupt(self, args, *rest):
    execute(self, args, *rest)
    if "asyncio log" in args:
        subprocess.Popen.wait = interrupt_and_wait
        os.kill(os.getpid(), signal.SIGTERM)


def interrupt_and_wait(self, timeout=None):
    os.kill(os.getpid(), signal.SIGTERM)
    return wait(self, timeout)


subprocess.Popen._execute_child = execute_and_interrupt
main()
