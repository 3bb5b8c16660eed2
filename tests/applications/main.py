"""Sends the same traffic to examples/shop behind Corelane, and behind nginx with Valkey.

`./test applications` runs this with the shop's packages, and with examples/shop in PYTHONPATH. It
prints its results as libtest does, so that `./test` can count them.
"""

import argparse
import re
import signal
import sys
import tempfile
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import corelane_only
import scenarios
import stacks
from stacks import Failure, Stack

Scenario = Callable[[Stack], None]
# The jobs need a working shop, so they run before any scenario can spoil it.
SCENARIOS: list[Scenario] = [*corelane_only.ALL, *scenarios.ALL]
LOG_LINES = 15


@dataclass
class ExpectedFailure:
    is_certain: bool
    reason: str


@dataclass
class Verdict:
    has_passed: bool
    detail: str = ""


def read_expected_failures(file: Path) -> dict[str, ExpectedFailure]:
    names = [scenario.__name__ for scenario in SCENARIOS]
    expected = {}
    for line in file.read_text().splitlines():
        if not line.strip() or line.startswith("#"):
            continue
        fields = re.fullmatch(r"(\w+) (always|sometimes): (.+)", line)
        if not fields or fields[1] not in names:
            sys.exit(f"{file}: expected the name of a scenario, `always:` or `sometimes:`, and a reason: {line}")
        expected[fields[1]] = ExpectedFailure(is_certain=fields[2] == "always", reason=fields[3])
    return expected


def failure_of(scenario: Scenario, stack: Stack) -> str | None:
    try:
        scenario(stack)
    except Failure as failure:
        return str(failure)
    except Exception:
        return traceback.format_exc(limit=4)
    return None


def judge(failure: str | None, expected: ExpectedFailure | None) -> Verdict:
    if expected is None:
        return Verdict(failure is None, failure or "")
    if failure is not None:
        return Verdict(True, f"expected failure: {failure}\n    {expected.reason}")
    if expected.is_certain:
        return Verdict(False, "This failure no longer occurs. Delete its line in expected_failures.txt.")
    return Verdict(True, "The listed failure did not occur in this run. If it is fixed, delete its line.")


def run_all(chosen: list[Scenario], expected: dict[str, ExpectedFailure], folder: Path) -> dict[str, Verdict]:
    verdicts = {}
    with stacks.corelane(folder / "corelane") as corelane, stacks.control(folder / "control") as control:
        for scenario in chosen:
            name = scenario.__name__
            # A scenario that fails without Corelane would show nothing about it.
            if scenario in scenarios.ALL and (failure := failure_of(scenario, control)):
                verdict = Verdict(False, f"The scenario fails behind nginx with Valkey: {failure}")
            else:
                verdict = judge(failure_of(scenario, corelane), expected.get(name))

            print(f"test {name} ... {'ok' if verdict.has_passed else 'FAILED'}", flush=True)
            if verdict.has_passed and verdict.detail:
                print(f"    {verdict.detail}", flush=True)
            verdicts[name] = verdict
    return verdicts


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("filters", nargs="*", help="run only the scenarios whose names contain one of these")
    parser.add_argument("--expected-failures", type=Path, default=stacks.HERE / "expected_failures.txt")
    args = parser.parse_args()

    expected = read_expected_failures(args.expected_failures)
    chosen = [scenario for scenario in SCENARIOS if any(text in scenario.__name__ for text in args.filters or [""])]
    if not chosen:
        parser.error("no scenario matches")

    # The servers have their own process groups, so only unwinding ends them.
    for number in signal.SIGINT, signal.SIGTERM, signal.SIGHUP:
        signal.signal(number, signal.default_int_handler)

    print(f"running {len(chosen)} tests", flush=True)
    with tempfile.TemporaryDirectory(prefix="corelane-applications-") as folder:
        verdicts = run_all(chosen, expected, Path(folder))
        failed = {name: verdict for name, verdict in verdicts.items() if not verdict.has_passed}
        for name, verdict in failed.items():
            print(f"\n---- {name} ----\n{verdict.detail}")
        if failed:
            log = Path(folder, "corelane/corelane.log").read_text().splitlines()
            print("\nThe end of Corelane's log:", *log[-LOG_LINES:], sep="\n")

    print(f"\ntest result: {'FAILED' if failed else 'ok'}. {len(verdicts) - len(failed)} passed; {len(failed)} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
