"""Tests of the verdict and the price file. They need tests/bench on PYTHONPATH."""

import unittest

from compare import load_prices
from verdict import Price, Sample, Verdict, judge, parse_prices

ROW = "rm/made"
PRICE = Price("0.7.0", ROW, "trips", 2, "it is safer")


def sample(problem: str = "", **counts: float) -> Sample:
    usual = {"trips": 100, "requests": 100, "KiB": 1000, "FUSE": 1000, "errors": 0}
    return Sample(usual | counts, 1, problem)


def is_worse(old: Sample, *new: Sample) -> bool:
    return bool(judge([old], new, []).faults)


class Thresholds(unittest.TestCase):
    def test_a_cost_may_rise_by_a_quarter(self) -> None:
        self.assertEqual(judge([sample()], [sample(trips=125, KiB=1)], []), Verdict())

        verdict = judge([sample()], [sample(trips=126, requests=126, KiB=1251)], [])
        self.assertEqual([it.split()[0] for it in verdict.faults], ["trips", "requests", "KiB"])

    def test_a_small_cost_may_rise_by_the_noise(self) -> None:
        self.assertFalse(is_worse(sample(trips=0), sample(trips=5)))
        self.assertTrue(is_worse(sample(trips=0), sample(trips=5.5)))

    def test_fuse_requests_count_even_if_no_other_cost_rises(self) -> None:
        self.assertFalse(is_worse(sample(), sample(FUSE=1250)))
        self.assertTrue(is_worse(sample(), sample(FUSE=1251)))

        # The kernel's cache expires by the clock, so a slow run repeats a few lookups.
        self.assertFalse(is_worse(sample(FUSE=8), sample(FUSE=28)))
        self.assertTrue(is_worse(sample(FUSE=8), sample(FUSE=29)))

    def test_errors_must_rise_clearly(self) -> None:
        self.assertFalse(is_worse(sample(), sample(errors=2)))
        self.assertTrue(is_worse(sample(), sample(errors=3)))
        self.assertFalse(is_worse(sample(errors=10), sample(errors=20)))
        self.assertTrue(is_worse(sample(errors=10), sample(errors=21)))

    def test_every_new_run_must_exceed_the_old_median(self) -> None:
        old = [sample(trips=10), sample(), sample(trips=900)]

        self.assertFalse(judge(old, [sample(trips=900), sample(), sample(trips=900)], []).faults)
        self.assertTrue(judge(old, [sample(trips=130), sample(trips=900)], []).faults)

    def test_errors_in_a_minority_of_runs_count(self) -> None:
        self.assertTrue(is_worse(sample(), sample(errors=9), sample(), sample()))

    def test_a_row_may_have_only_errors(self) -> None:
        self.assertFalse(is_worse(Sample({"errors": 0}), Sample({"errors": 0})))
        self.assertTrue(is_worse(Sample({"errors": 0}), Sample({"errors": 3})))


class Problems(unittest.TestCase):
    def test_one_wrong_result_fails(self) -> None:
        self.assertTrue(is_worse(sample(), sample(), sample("wrong"), sample()))

    def test_a_wrong_result_fails_even_if_the_old_build_has_it(self) -> None:
        self.assertTrue(is_worse(sample("wrong"), sample("wrong")))

    def test_a_row_that_the_new_build_lacks_fails(self) -> None:
        self.assertTrue(is_worse(sample()))
        self.assertTrue(is_worse(sample(), Sample()))

    def test_a_row_that_the_old_build_fails_or_lacks_is_only_noted(self) -> None:
        for old in [sample("wrong", trips=1)], [Sample()], []:
            verdict = judge(old, [sample()], [])

            self.assertEqual(verdict.faults, [])
            self.assertIn("not compared", verdict.notes[0])


class Prices(unittest.TestCase):
    def test_a_price_excuses_its_measure_up_to_its_factor(self) -> None:
        verdict = judge([sample()], [sample(trips=200)], [PRICE])
        self.assertEqual(verdict.faults, [])
        self.assertIn(PRICE.reason, verdict.notes[0])

        for new in sample(trips=201), sample(requests=200), sample("wrong"):
            self.assertTrue(judge([sample()], [new], [PRICE]).faults)

    def test_a_price_that_is_not_needed_is_noted(self) -> None:
        verdict = judge([sample()], [sample()], [PRICE])

        self.assertEqual(verdict, Verdict(notes=["the price in trips was not needed"]))

    def test_a_line_is_parsed(self) -> None:
        text = "# A comment.\n\n0.7.0 rm/made trips 2 it is safer\n"

        self.assertEqual(parse_prices(text, [ROW], "0.7.0"), [PRICE])

    def test_bad_lines_are_refused(self) -> None:
        for line, complaint in [
            ("0.6.0 rm/made trips 2 it is safer", "stale"),
            ("0.7.0 rm/made trips 2", "reason"),
            ("0.7.0 rm/gone trips 2 it is safer", "no row"),
            ("0.7.0 rm/made seconds 2 it is safer", "no row"),
            ("0.7.0 rm/made trips it is safer", "float"),
        ]:
            with self.subTest(line), self.assertRaisesRegex(ValueError, complaint):
                parse_prices(line, [ROW], "0.7.0")

    def test_the_price_file_is_valid_and_current(self) -> None:
        load_prices()


if __name__ == "__main__":
    unittest.main()
