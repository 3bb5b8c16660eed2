"""Simulated machines on one bridge. Each has its own network namespace and wall clock."""

import ctypes
import os
import struct
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

# A file system in memory that only this test sees, so that a busy disk stalls no node.
SCRATCH = Path("/run")
PRELOADED_LIBRARY = SCRATCH / "preloaded.so"
HEAP_REPORTS = SCRATCH / "heap"
# The address of the test's own namespace, which has the bridge and the visitors.
HUB_ADDRESS = "10.77.0.254"
# Connections in TIME_WAIT keep their ports for a minute, so 14 new ones a second to one server use these up.
LOCAL_PORTS = "20000 20799"
SLOW_LINK = "tbf rate 4mbit burst 16kb latency 200ms"
FIREWALL = "table inet faults { chain input { type filter hook input priority 0; }; }\n"
CLONE_NEWNET = 0x4000_0000

libc = ctypes.CDLL(None, use_errno=True)


def run(command: str, stdin: str = "") -> None:
    subprocess.run(command.split(), input=stdin, text=True, check=True)


def create_hub() -> None:
    """Prepares the test's own network and mount namespaces, which `main` has unshared."""
    run(f"mount -t tmpfs history {SCRATCH}")
    HEAP_REPORTS.mkdir()
    sources = [Path(__file__).with_name(name) for name in ("clock.c", "heap.c")]
    subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-o", PRELOADED_LIBRARY, *sources], check=True)

    run("ip link set lo up")
    # Without an address of its own, a bridge changes it when ports are added.
    run("ip link add name hub address 02:00:00:00:00:fe type bridge")
    run(f"ip address add {HUB_ADDRESS}/24 dev hub")
    run("ip link set hub up")


def join_namespace(descriptor: int) -> None:
    if libc.setns(descriptor, CLONE_NEWNET) != 0:
        raise OSError(ctypes.get_errno(), "setns")


class Machine:
    def __init__(self, name: str, number: int) -> None:
        self.name = name
        self.number = number
        self.moves = 0
        self.folder = SCRATCH / name
        self.folder.mkdir()

        self.clock = os.open(self.folder / "clock", os.O_CREAT | os.O_WRONLY)
        self.set_clock(0)

        run(f"ip netns add {name}")
        run(f"ip link add {name} master hub up type veth peer name card netns {name}")
        self.namespace = os.open(SCRATCH / "netns" / name, os.O_RDONLY)
        with self.entered():
            run("ip link set lo up")
            run("ip link set card up")
            run(f"ip address add {self.address}/24 dev card")
            run("nft -f -", FIREWALL)

    @property
    def address(self) -> str:
        return f"10.77.0.{10 * self.number + self.moves % 10}"

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Sockets and processes that this thread creates meanwhile belong to the machine."""
        previous = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
        join_namespace(self.namespace)
        try:
            yield
        finally:
            join_namespace(previous)
            os.close(previous)

    def environment(self) -> dict[str, str]:
        """The variables that give a process the machine's clock, and make it report its heap."""
        return {
            "PATH": os.environ["PATH"],
            "LD_PRELOAD": str(PRELOADED_LIBRARY),
            "CLOCK_OFFSET": str(self.folder / "clock"),
            "HEAP_REPORTS": str(HEAP_REPORTS),
        }

    def set_clock(self, seconds_ahead: int) -> None:
        os.pwrite(self.clock, struct.pack("q", seconds_ahead), 0)

    def narrow_local_ports(self) -> None:
        with self.entered():
            Path("/proc/sys/net/ipv4/ip_local_port_range").write_text(LOCAL_PORTS)

    def limit_link(self) -> None:
        run(f"tc qdisc add dev {self.name} root {SLOW_LINK}")
        with self.entered():
            run(f"tc qdisc add dev card root {SLOW_LINK}")

    def change_address(self) -> None:
        with self.entered():
            run(f"ip address del {self.address}/24 dev card")
            self.moves += 1
            run(f"ip address add {self.address}/24 dev card")

    def drop(self, packets: str) -> None:
        """Drops the incoming packets that match an expression of nftables."""
        with self.entered():
            run(f"nft add rule inet faults input iifname card {packets} drop")

    def heal(self) -> None:
        with self.entered():
            run("nft flush chain inet faults input")
