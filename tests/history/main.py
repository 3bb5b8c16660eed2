"""Lets a cluster live through weeks under the shop's traffic. Each simulated day has one fault.

The test fails if an acknowledged write or task is lost, if something is broken while `status` is clean,
if the cluster does not recover, or if a level keeps rising. CONTRIBUTING.md lists its variables.

`./test soak` runs this as root with the shop's packages, and with examples/shop and tests/applications
in PYTHONPATH. It prints its result as libtest does.
"""

import argparse
import logging
import os
import sys
import time
import traceback
from pathlib import Path
from random import Random

import chart
import faults
import levels
import machines
from deployment import Deployment
from stacks import corelane_binary
from world import World

SEED = int(os.environ.get("CORELANE_SEED", "1"))
# The default is enough for the check of the levels.
MINUTES = float(os.environ.get("CORELANE_MINUTES", "15"))
# A restored disk is up to this old, which is more than the life of a certificate.
DISK_COPY_DAYS = 6
# The number of revisions that a cluster keeps.
REVISIONS = 100


def isolate() -> None:
    """Restarts this program in its own namespaces. All its processes, mounts and links end with it."""
    unshare = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
    # As process 1, the shell reaps the nodes that an upgrade has started.
    shell = ["bash", "-c", 'trap exit INT; "$@"; exit', "history"]
    os.execvp("setpriv", ["setpriv", "--pdeathsig=KILL", *unshare, *shell, sys.executable, "-u", *sys.argv, "--isolated"])


def set_up(output: Path, random: Random) -> World:
    binary = Path(corelane_binary())
    first_binary = Path(os.environ.get("CORELANE_OLD_BINARY", binary)).absolute()

    machines.create_hub()
    deployment = Deployment(first_binary, output, random)
    deployment.start()
    print(f"seed {SEED}: {deployment.veteran.name} is never restarted, and {deployment.slow_node.name} has a slow link")

    world = World(deployment, random)
    for _ in range(REVISIONS):
        world.campaign.publish(deployment.veteran)
    world.await_health()

    print(f"upgrade from {first_binary} to {binary}")
    faults.upgrade_all(world, binary)
    world.await_health()
    return world


def live_day(world: World, fault: faults.Fault) -> None:
    deployment = world.deployment
    if world.calendar.day % DISK_COPY_DAYS == 0:
        for node in deployment.restartable_nodes:
            node.copy_disk()

    world.begin_day()
    print(f"{time.strftime('%T')} day {world.calendar.day} ({world.calendar.last_night:%F}): {fault.__name__}")
    world.move_roles()
    world.await_health()

    fault(world)
    world.campaign.publish(world.random.choice(deployment.nodes))
    world.await_health()

    world.check_writes()
    world.verify_copies()
    world.take_snapshots()


def live(output: Path, chosen: list[faults.Fault], recorder: levels.Recorder) -> None:
    random = Random(SEED)
    world = set_up(output, random)

    end = time.monotonic() + 60 * MINUTES
    for fault in faults.schedule(random, chosen):
        live_day(world, fault)
        for process in world.deployment.processes:
            recorder.record(world.calendar.day, process)
        (output / "levels.svg").write_text(chart.draw(recorder.levels))

        if time.monotonic() > end:
            break

    for client in world.clients:
        client.stopped.set()
        print(f"{client.name}: {client.success_count} steps succeeded, {client.error_count} failed")
    if world.calendar.day < levels.MIN_DAYS:
        print(f"Only {world.calendar.day} days have passed. The check of the levels needs {levels.MIN_DAYS}.")


def main() -> int:
    by_name = {fault.__name__: fault for fault in faults.FAULTS}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("output", type=Path, help="folder for the logs, levels.csv and levels.svg")
    parser.add_argument("--faults", nargs="+", choices=by_name, default=list(by_name), help="default: all")
    parser.add_argument("--isolated", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if not args.isolated:
        isolate()

    output = args.output.absolute()
    output.mkdir(parents=True, exist_ok=True)
    for log in output.glob("*.log"):
        log.unlink()
    logging.basicConfig(filename=output / "test.log", level=logging.INFO, format="%(asctime)s %(message)s")

    print("running 1 test")
    recorder = levels.Recorder(output / "levels.csv")
    failures = []
    try:
        live(output, [by_name[name] for name in args.faults], recorder)
    except Exception:
        failures.append(traceback.format_exc(limit=-6, chain=False))
    for (process, level), minima in levels.rising(recorder.levels).items():
        failures.append(f"{process}: `{level}` keeps rising: {minima}")

    verdict = "FAILED" if failures else "ok"
    print(f"The logs and levels.svg are in {output}\ntest history ... {verdict}")
    if failures:
        print("\n---- history ----", *failures, sep="\n")
    print(f"\ntest result: {verdict}. {int(not failures)} passed; {int(bool(failures))} failed")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
