"""Tests that `tools/bench keys` notices wrong counts and failed checks."""

import unittest

from keys_load import Check, Ledger


def verdicts(*checks):
    """Returns the verdicts on the counts 0 to 3 of key 7."""
    ledger = Ledger()
    for check in checks:
        ledger.record(check)
    return [ledger.judge(7, used) for used in range(4)]


class LedgerTest(unittest.TestCase):
    def test_a_key_that_was_only_filled_has_one_permit(self):
        self.assertEqual(verdicts(), ["too low", "right", "too high", "too high"])

    def test_a_quick_grant_counts_exactly_once(self):
        check = Check(key=7, due=0, latency=0.001, granted=True)
        self.assertEqual(verdicts(check), ["too low", "too low", "right", "too high"])

    def test_a_grant_that_spans_a_failover_may_count_twice(self):
        check = Check(key=7, due=0, latency=0.5, granted=True)
        self.assertEqual(verdicts(check), ["too low", "too low", "right", "right"])

    def test_a_lost_response_may_count(self):
        check = Check(key=7, due=0, latency=0.001, may_have_counted=True)
        self.assertEqual(verdicts(check), ["too low", "right", "right", "too high"])

    def test_a_degraded_answer_is_a_failure(self):
        check = Check(key=7, due=0)
        check.answer({"allowed": True, "source": "degraded"})
        self.assertEqual(check.failure, "degraded")
        self.assertFalse(check.granted)
