import json
import logging
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest
from conformance import FaultRunner, Runner
from support import ROOT, Cluster, Connect

from distributed_rate_limiter import Client

TABLE = json.loads((ROOT / "tests/sdk/conformance.json").read_text())
CASES = [case for case in TABLE if "client" not in case]
UNMET_NEEDS = {"sync": {"final-close", "abandon", "batched-settlements"}, "async": {"final-close"}}
FAULT_CASES = [
    pytest.param(kind, case, id=f"{kind}-{case['name']}")
    for case in TABLE
    for kind in ("sync", "async")
    if "client" in case and UNMET_NEEDS[kind].isdisjoint(case.get("needs", ()))
]


@pytest.fixture
def case(request: pytest.FixtureRequest, client: Client) -> Iterator[Any]:
    """Resets the case's keys afterwards, because both clients run it on the same cluster."""
    yield request.param
    keys = []
    for step in request.param["steps"]:
        if "error" not in step:
            for check in step.get("checks", [step] if "key" in step else []):
                keys.append((check["policy"], check["key"], check.get("limit")))
    for index, (policy, key, limit) in enumerate(keys):
        if (policy, key, limit) not in keys[:index]:
            client.reset(policy, key, limit=limit, literal=True)


@pytest.mark.parametrize("case", CASES, ids=lambda case: case["name"], indirect=True)
def test_conformance(connect: Connect, cluster: Cluster, case: Any) -> None:
    client = connect(cluster.endpoints, token=cluster.admin_token, denial_cache_size=1000)
    with closing(Runner(client)) as runner:
        runner.run(case["steps"])


@pytest.mark.parametrize(("connect", "fault_case"), FAULT_CASES, indirect=["connect"])
def test_faults(
    connect: Connect, fault_case: Any, cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "distributed_rate_limiter")
    with closing(FaultRunner(fault_case, cluster, connect, caplog)) as runner:
        runner.run(runner.setup["steps"])
