"""Makes other processes wait when they open a file, until standard input ends.

Usage: hold_file.py PATH; prints "held" once they would, and "opened" when one does. fcntl(2): leases.
"""

import fcntl
import os
import signal
import sys
import time


def take_lease(fd: int) -> None:
    """Waits until no other process has the file open."""
    for _ in range(1000):
        try:
            fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_WRLCK)
            return
        except BlockingIOError:
            time.sleep(0.02)
    sys.exit("the file stays open")


signal.signal(signal.SIGIO, lambda *_: os.write(1, b"opened\n"))
take_lease(os.open(sys.argv[1], os.O_RDONLY))
os.write(1, b"held\n")
sys.stdin.read()
