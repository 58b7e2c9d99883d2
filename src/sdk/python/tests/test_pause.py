"""Durations that JSON cannot express. The conformance table covers `Retry-After` headers."""

from math import inf, nan

from support import Cluster, Connect


def test_a_pause_takes_any_number(connect: Connect, cluster: Cluster, key: str) -> None:
    client = connect(cluster.endpoints)
    for duration, paused_for in [(-inf, 0), (-1, 0), (nan, 1), (inf, 3600), (10**400, 3600)]:
        assert client.pause("upstream", key, duration) == paused_for
