"""What the conformance table, which covers `Retry-After` headers, cannot express."""

from math import inf, nan

import pytest
from support import Cluster, Connect


def test_a_pause_takes_any_number(connect: Connect, cluster: Cluster, key: str) -> None:
    client = connect(cluster.endpoints)
    for duration, paused_for in [(-inf, 0), (-1, 0), (nan, 1), (inf, 3600), (10**400, 3600)]:
        assert client.pause("upstream", key, duration) == paused_for


def test_an_unreadable_duration_is_logged_once(
    connect: Connect, cluster: Cluster, key: str, caplog: pytest.LogCaptureFixture
) -> None:
    client = connect(cluster.endpoints)
    for duration in [None, " ", "6m0s", "soon", "soon", "a\nwhile" + "!" * 1000]:
        client.pause("upstream", key, duration)

    first, second = caplog.messages
    assert "cannot read the duration 'soon'" in first
    assert r"'a\nwhile!" in second
    assert len(second) < 250
