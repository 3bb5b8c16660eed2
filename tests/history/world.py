"""The deployment with its clients and its calendar, and the checks of its health."""

import logging
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from random import Random

from campaigns import Campaign
from clients import Browser, Client, DataLoss, Writer
from deployment import BOUNCING_JOB, Deployment, retry
from processes import DIRECT_PORT, UNAVAILABLE
from stacks import Failure
from tasks import Producer, Task, TaskRecord

# These two only end waits that hang. A healthy cluster needs a few seconds.
SILENCE_SECONDS = 75
RECOVERY_SECONDS = 180
# The hour of the shop's nightly pipeline. Each simulated day begins an hour later.
PIPELINE_HOUR = 2


class SilentFailure(Exception):
    """Something is broken while `status` lists no problem."""


class Calendar:
    def __init__(self) -> None:
        self.first_night = datetime.now(UTC).replace(hour=PIPELINE_HOUR, minute=0, second=0, microsecond=0)
        self.day = 0
        self.seconds_ahead = 0
        # After a clock was set back, schedules wait for the latest day that it has shown.
        self.latest_day_shown = 0

    @property
    def last_night(self) -> datetime:
        return self.first_night + timedelta(days=self.day)

    def advance(self) -> None:
        self.day += 1
        morning = self.last_night + timedelta(hours=1)
        self.seconds_ahead = int(morning.timestamp() - time.time())


class World:
    def __init__(self, deployment: Deployment, random: Random) -> None:
        self.deployment = deployment
        self.random = random
        self.calendar = Calendar()
        self.tasks = TaskRecord(deployment.shop.state / "outbox")

        self.writers = [Writer(node) for node in deployment.nodes]
        browsers = [Browser(deployment, node) for node in deployment.nodes]
        producers = [Producer(node, self.tasks) for node in deployment.nodes]
        self.clients: list[Client] = [*self.writers, *browsers, *producers]
        for client in self.clients:
            client.start()

        self.campaign = Campaign(deployment, 0)
        self.campaign.begin(deployment.veteran)

    def begin_day(self) -> None:
        self.calendar.advance()
        self.correct_clocks()
        self.tasks.today = day = self.calendar.day

        node = self.random.choice(self.deployment.nodes)
        self.campaign.end(node)
        self.campaign = Campaign(self.deployment, day)
        self.campaign.begin(node)

        for task in (
            Task(self.campaign.name, self.campaign.name),
            Task("receipt", f"reminder-{day}", delay_days=3),
            Task(BOUNCING_JOB, f"bounce-{day}"),
        ):
            retry(lambda: self.tasks.enqueue(node, task))

    def correct_clocks(self) -> None:
        for machine in self.deployment.machines:
            machine.set_clock(self.calendar.seconds_ahead)

    def take_snapshots(self) -> None:
        """Truncates the journals. By themselves, nodes would do that only after 256 MB."""
        for node in self.deployment.nodes:
            with node.machine.entered(), node.redis(DIRECT_PORT) as store:
                retry(store.save)

    def client_defects(self, since: float) -> list[str]:
        return [f"{client.name} fails: {client.last_error}" for client in self.clients if not client.works_since(since)]

    def defects(self, since: float) -> list[str]:
        """All that has not been seen to work after the moment `since`."""
        found = self.client_defects(since)
        if overdue := self.tasks.overdue(since):
            found.append(f"{len(overdue)} tasks have not run, such as {overdue[0]}")

        calendar = self.calendar
        report = self.deployment.shop.state / "reports" / f"{calendar.last_night:%Y-%m-%dT%H:%M:%SZ}.json"
        if calendar.day > calendar.latest_day_shown and not report.exists():
            found.append(f"the nightly pipeline has not written {report.name}")

        return found or self.campaign.defects()

    def unexpected_problems(self) -> list[str]:
        """The problems in `status`, except for schedules that still wait for a day that a clock has shown."""
        problems = self.deployment.problems()
        if self.calendar.day >= self.calendar.latest_day_shown:
            return problems

        return [problem for problem in problems if not problem.startswith("job_schedule_held:")]

    def await_health(self) -> None:
        """Waits until everything works, and `status` agrees."""
        since = time.monotonic()
        try:
            self.watch(lambda: self.defects(since), is_report_enough=False)
        except (Failure, SilentFailure):
            self.check_tasks(since)
            raise

    def await_service_or_report(self) -> None:
        """During a fault, waits until all clients work or `status` lists a problem."""
        since = time.monotonic()
        self.watch(lambda: self.client_defects(since), is_report_enough=True)

    def watch(self, find_defects: Callable[[], list[str]], is_report_enough: bool) -> None:
        began = last_explained = time.monotonic()
        while True:
            time.sleep(2)
            defects = find_defects()
            problems = self.unexpected_problems()
            if (problems and is_report_enough) or not (defects or problems):
                return

            logging.info("waiting. Defects: %s. Problems: %s", defects, problems)
            now = time.monotonic()
            if problems:
                last_explained = now
            if now - last_explained > SILENCE_SECONDS:
                raise SilentFailure(f"`status` has been clean for {SILENCE_SECONDS} s, but: {'; '.join(defects)}")
            if now - began > RECOVERY_SECONDS:
                raise Failure(f"no recovery in {RECOVERY_SECONDS} s. Defects: {defects}. Problems: {problems}")

    def check_tasks(self, since: float) -> None:
        """Tells a lost task from a late one."""
        for task in self.tasks.overdue(since)[:10]:
            try:
                self.deployment.veteran.api(f"jobs/{task.job}/tasks/{task.id}")
            except UNAVAILABLE as error:
                if ": 404 " in str(error):
                    raise DataLoss(f"the acknowledged {task} has not run, and is unknown") from error

    def check_writes(self) -> None:
        for writer in self.writers:
            writer.check(self.random.choice(self.deployment.nodes))

    def verify_copies(self) -> None:
        def verify() -> None:
            try:
                self.deployment.veteran.cli("cluster verify")
            except Failure as failure:
                if "differs" in str(failure):
                    raise DataLoss(str(failure)) from failure
                raise

        retry(verify)

    def move_roles(self) -> None:
        """Gives the leadership and the primary to random nodes, or the veteran would collect them."""
        for command in "transfer", "failover":
            number = self.random.randint(1, len(self.deployment.nodes))
            # The node may have the role already.
            with suppress(Failure):
                self.deployment.veteran.cli(f"cluster {command} {number}")
