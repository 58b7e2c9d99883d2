import dataclasses
import json
import time
from collections.abc import Iterator
from typing import Any

import pytest
from support import ROOT

from distributed_rate_limiter import (
    Check,
    Client,
    Override,
    RateLimiterError,
    RateLimitExceededError,
    Reservation,
)

CASES = json.loads((ROOT / "tests/sdk/conformance.json").read_text())


@pytest.fixture
def case(request: pytest.FixtureRequest, client: Client) -> Iterator[Any]:
    """Resets the case's keys afterwards, because both clients run it on the same cluster."""
    yield request.param
    for step in request.param["steps"]:
        if "error" not in step:
            for check in step.get("checks", [step] if "key" in step else []):
                client.reset(check["policy"], check["key"], limit=check.get("limit"))


def describe(override: Override) -> dict[str, Any]:
    return {**dataclasses.asdict(override), "expires": override.expires_in is not None}


def run(client: Client, step: Any, reservations: dict[str, Reservation]) -> Any:
    names = ("cost", "limit", "id", "limits", "tier", "reset_day", "used")
    options = {name: step[name] for name in names if name in step}
    options |= {
        name: step[f"{name}_ms"] / 1000 for name in ("ttl", "expires_in") if f"{name}_ms" in step
    }
    checks = [Check(**check) for check in step.get("checks", ())]
    match step["op"]:
        case "check" | "reset" | "set_usage" | "set_override" | "block" | "delete_override":
            return getattr(client, step["op"])(step["policy"], step["key"], **options)
        case "usage":
            return {"limits": client.usage(step["policy"], step["key"], **options)}
        case "get_override":
            override = client.get_override(step["policy"], step["key"])
            return {"override": override and describe(override)}
        case "list_overrides":
            overrides = sorted(client.list_overrides(step.get("policy")), key=lambda o: o.key)
            return {"overrides": [describe(override) for override in overrides]}
        case "sleep":
            return time.sleep(step["ms"] / 1000)
        case "check_all":
            return client.check_all(checks)
        case "reserve":
            try:
                reservation = reservations[step.get("as")] = client.reserve_all(checks, **options)
            except RateLimitExceededError as error:
                return error.result
            return reservation.result
        case op:
            return getattr(reservations[step["reservation"]], op)(*step.get("costs", ()))


def assert_subset(expected: Any, actual: Any) -> None:
    if isinstance(expected, list):
        for pair in zip(expected, actual, strict=True):
            assert_subset(*pair)
    elif isinstance(expected, dict):
        fields = actual if isinstance(actual, dict) else dataclasses.asdict(actual)
        for name, value in expected.items():
            seconds = name.removesuffix("_ms")
            assert_subset(value if seconds == name else value / 1000, fields[seconds])
    else:
        assert actual == expected


@pytest.mark.parametrize("case", CASES, ids=lambda case: case["name"], indirect=True)
def test_conformance(client: Client, case: Any) -> None:
    reservations: dict[str, Reservation] = {}
    for step in case["steps"]:
        if "error" in step:
            with pytest.raises(RateLimiterError) as raised:
                run(client, step, reservations)
            assert raised.value.code == step["error"]
        else:
            actual = run(client, step, reservations)
            if "expect" in step:
                assert_subset(step["expect"], actual)
