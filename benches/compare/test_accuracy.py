"""Tests of the accuracy measurement. tools/test runs them."""

import unittest

from accuracy import most_in_any_window, peak_admitted
from systems import Limit


def instant(*times):
    return [(time, time) for time in times]


class JudgeTest(unittest.TestCase):
    def test_bursts_around_the_edge_of_a_fixed_window_are_a_violation(self):
        grants = instant(0, *[0.9] * 99, *[1.1] * 100)
        self.assertEqual(peak_admitted(grants, Limit(100, 1))["admitted"], 199)

    def test_bursts_a_whole_window_apart_are_not(self):
        self.assertEqual(most_in_any_window(instant(0, 0, 10, 10, 20, 20), 10), 2)
        self.assertEqual(most_in_any_window(instant(0, 0, 9, 9, 20, 20), 10), 4)

    def test_a_grant_that_may_have_been_decided_outside_the_window_does_not_count(self):
        self.assertEqual(most_in_any_window([(0, 5), (11, 11)], 10), 1)
        self.assertEqual(most_in_any_window([(0, 0), (5, 11)], 10), 1)

    def test_a_slow_response_does_not_hide_later_grants(self):
        self.assertEqual(most_in_any_window([(3, 4), (1, 50), (0, 1), (2, 3)], 10), 3)

    def test_a_slightly_fast_server_clock_is_not_a_violation(self):
        self.assertEqual(peak_admitted(instant(0, 0.9995), Limit(1, 1))["admitted"], 1)

    def test_no_grants(self):
        self.assertEqual(most_in_any_window([], 10), 0)
