"""The faults, of which each day has one. Each ends before its function returns."""

import signal
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from random import Random

from deployment import retry
from machines import Machine
from processes import PEER_PORT, Node
from stacks import eventually
from tasks import Task
from world import World

# Longer than the time after which nodes give up a peer, a worker or a sidecar.
OUTAGE_SECONDS = 12
# Longer than the life of a certificate.
CLOCK_ERROR_DAYS = 4
RUSH_TASKS = 1000

Fault = Callable[[World], None]


def pick_restartable(world: World) -> Node:
    node = world.random.choice(world.deployment.restartable_nodes)
    print(f"    on {node.name}")
    return node


def outage(world: World) -> None:
    time.sleep(OUTAGE_SECONDS)
    world.await_service_or_report()


def mislead_clocks(world: World, machines: Sequence[Machine], days: int) -> None:
    print(f"    {days:+} days on", *(machine.name for machine in machines))
    calendar = world.calendar
    calendar.latest_day_shown = max(calendar.latest_day_shown, calendar.day + days)
    for machine in machines:
        machine.set_clock(calendar.seconds_ahead + days * 86400)

    outage(world)
    world.correct_clocks()


def one_wrong_clock(world: World) -> None:
    machine = world.random.choice(world.deployment.machines)
    mislead_clocks(world, [machine], world.random.choice([CLOCK_ERROR_DAYS, -CLOCK_ERROR_DAYS]))


def wrong_time_server(world: World) -> None:
    mislead_clocks(world, world.deployment.machines, world.random.choice([CLOCK_ERROR_DAYS, -CLOCK_ERROR_DAYS]))


def restored_disk(world: World) -> None:
    node = pick_restartable(world)
    node.stop(signal.SIGKILL)
    node.restore_disk()

    # The manual promises nothing if the restored node helps to elect a leader.
    survivor = world.deployment.veteran
    world.campaign.publish(survivor)
    since = time.monotonic()
    clients = [client for client in world.clients if client.name.endswith(survivor.name)]
    eventually("the other nodes serve", lambda: all(client.works_since(since) for client in clients))
    node.start()


def changed_address(world: World) -> None:
    """The node restarts with the new address. The sidecar on its machine keeps running."""
    node = pick_restartable(world)
    node.stop()
    node.machine.change_address()
    node.start()


def partial_partition(world: World) -> None:
    """Two machines lose each other, and still reach all others."""
    first, second = world.random.sample(world.deployment.machines, 2)
    print(f"    between {first.name} and {second.name}")
    first.drop(f"ip saddr {second.address}")
    second.drop(f"ip saddr {first.address}")

    outage(world)
    first.heal()
    second.heal()


def closed_peer_port(world: World) -> None:
    """Nobody can call a node, but its own connections work."""
    machine = world.random.choice(world.deployment.nodes).machine
    print(f"    on {machine.name}")
    machine.drop(f"tcp dport {PEER_PORT}")

    outage(world)
    machine.heal()


def crash(world: World) -> None:
    node = pick_restartable(world)
    node.stop(signal.SIGKILL)
    world.await_service_or_report()
    node.start()


def upgrade(world: World) -> None:
    pick_restartable(world).cli("upgrade")


def rush_of_tasks(world: World) -> None:
    """Each node gets more requests to send than it has local ports."""
    for node in world.deployment.nodes:
        tasks = [Task("receipt", f"rush-{world.calendar.day}-{node.name}-{number}") for number in range(RUSH_TASKS)]
        retry(lambda: world.tasks.enqueue(node, *tasks))


def upgrade_all(world: World, binary: Path) -> None:
    """Upgrades each node in place, and then restarts the sidecars."""
    deployment = world.deployment
    deployment.binary = binary
    for node in deployment.nodes:
        node.install(binary)
        node.cli("upgrade")
        world.await_health()

    for sidecar in deployment.sidecars:
        sidecar.install(binary)
        sidecar.stop()
        sidecar.start()


FAULTS: list[Fault] = [
    one_wrong_clock,
    wrong_time_server,
    restored_disk,
    changed_address,
    partial_partition,
    closed_peer_port,
    crash,
    upgrade,
    rush_of_tasks,
]


def schedule(random: Random, faults: Sequence[Fault]) -> Iterator[Fault]:
    """Yields all faults in a random order, again and again."""
    while True:
        yield from random.sample(faults, len(faults))
