"""Decides whether a row is worse than on the old build, and which prices excuse that."""

import statistics
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

MEASURES = ["trips", "requests", "KiB", "FUSE", "errors"]
COST_FACTOR_MAX = 1.25
ERRORS_FACTOR_MAX = 2
# Smaller differences are within what timers and heartbeats add to a row.
NOISE = {"trips": 5, "requests": 15, "KiB": 64, "FUSE": 20, "errors": 2}


@dataclass
class Sample:
    """One run of a row."""

    # By measure, for those that the row has. Empty if the run ended before the measurement.
    counts: dict[str, float] = field(default_factory=dict)
    operations: int = 0
    # A wrong result, an exit code other than 0, or whatever else ended the run.
    problem: str = ""


@dataclass(frozen=True)
class Price:
    """A row may cost up to `factor` times as much as on `release`, in one measure."""

    release: str
    row: str
    measure: str
    factor: float
    reason: str


@dataclass
class Verdict:
    # These fail the comparison.
    faults: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)


def parse_prices(text: str, rows: Collection[str], last_release: str) -> list[Price]:
    prices = []
    for line in text.splitlines():
        if not line.strip() or line.startswith("#"):
            continue

        fields = line.split(maxsplit=4)
        if len(fields) < 5:
            raise ValueError(f"a price needs a release, row, measure, factor and reason: {line}")
        release, row, measure, factor, reason = fields

        if release != last_release:
            raise ValueError(f"this price is stale, as the last release is {last_release}: {line}")
        if row not in rows or measure not in MEASURES:
            raise ValueError(f"this price names no row and measure: {line}")
        prices.append(Price(release, row, measure, float(factor), reason))

    return prices


def first_problem(samples: Sequence[Sample]) -> str:
    if not samples:
        return "it did not run"

    for sample in samples:
        if sample.problem or not sample.counts:
            return sample.problem or "it measured nothing"
    return ""


def figure(samples: Sequence[Sample], measure: str) -> float | None:
    values = [sample.counts[measure] for sample in samples if measure in sample.counts]
    if not values:
        return None

    # A median would hide errors that only some runs meet.
    return statistics.mean(values) if measure == "errors" else statistics.median(values)


def exceeds(measure: str, old: float, new: float, factor: float | None = None) -> bool:
    usual = ERRORS_FACTOR_MAX if measure == "errors" else COST_FACTOR_MAX
    return new > (factor or usual) * old and new > old + NOISE[measure]


def judge(old: Sequence[Sample], new: Sequence[Sample], prices: Sequence[Price]) -> Verdict:
    """Takes the runs of one row on both builds, and the prices that apply to it."""
    if problem := first_problem(new):
        return Verdict(faults=[problem])
    if problem := first_problem(old):
        # A program that fails can be cheap, so its costs say nothing.
        return Verdict(notes=[f"not compared, because on the old build {problem}"])

    verdict = Verdict()
    for measure in MEASURES:
        before, after = figure(old, measure), figure(new, measure)
        if before is None or after is None:
            continue
        if measure != "errors":
            # Where hosts compete, single runs stray in both directions. A regression shows in all.
            after = min(sample.counts[measure] for sample in new)

        price = next((it for it in prices if it.measure == measure), None)
        change = f"{measure} rose from {before:.0f} to {after:.0f}"

        if not exceeds(measure, before, after):
            if price:
                verdict.notes.append(f"the price in {measure} was not needed")
        elif not price:
            verdict.faults.append(change)
        elif exceeds(measure, before, after, price.factor):
            verdict.faults.append(f"{change}, beyond the price of {price.factor:g} times")
        else:
            verdict.notes.append(f"{change}, as a price: {price.reason}")

    return verdict
