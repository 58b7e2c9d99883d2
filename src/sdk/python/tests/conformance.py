"""Runs the steps of the shared conformance table, which tests/sdk/README.md specifies."""

import dataclasses
import json
import secrets
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing
from datetime import datetime
from http.client import HTTPConnection
from typing import Any
from urllib.parse import urlsplit

import pytest
from middleware_driver import send_request
from support import TIMEOUT, Blocking, Cancellation, Cluster, Connect, eventually

from distributed_rate_limiter import (
    Check,
    Client,
    KeyHash,
    Outcome,
    Override,
    RateLimiterError,
    RateLimitExceededError,
    Reservation,
    UnknownReservationError,
)


def post(url: str, body: object) -> Any:
    parts = urlsplit(url)
    with closing(HTTPConnection(parts.netloc)) as connection:
        connection.request("POST", parts.path or "/", json.dumps(body))
        response = connection.getresponse()
        text = response.read()
    assert response.status == 200, text
    return json.loads(text)


def keyword_arguments(fields: Any, *names: str) -> dict[str, Any]:
    """Picks the fields that are present, and turns `ttl_ms=500` into `ttl=0.5`."""
    plain = {name: fields[name] for name in names if name in fields}
    durations = {name: fields[f"{name}_ms"] / 1000 for name in names if f"{name}_ms" in fields}
    return plain | durations


def describe_override(override: Override) -> dict[str, Any]:
    return {**dataclasses.asdict(override), "expires": override.expires_in is not None}


def describe_outcome(outcome: Outcome) -> dict[str, Any]:
    return {**dataclasses.asdict(outcome), "error": outcome.error and outcome.error.code}


def describe_denial(error: RateLimitExceededError) -> dict[str, Any]:
    """Has the fields of the first decision too, which is what a `wait` step expects."""
    return dataclasses.asdict(error.result.decisions[0]) | dataclasses.asdict(error.result)


def assert_subset(expected: Any, actual: Any) -> None:
    if isinstance(expected, list):
        for pair in zip(expected, actual, strict=True):
            assert_subset(*pair)
    elif isinstance(expected, dict) and expected.keys() == {"min", "max"}:
        assert expected["min"] <= actual <= expected["max"], (expected, actual)
    elif isinstance(expected, dict):
        fields = actual if isinstance(actual, dict) else dataclasses.asdict(actual)
        for name, value in expected.items():
            field = fields[name.removesuffix("_ms")]
            if isinstance(field, datetime):
                field = field.timestamp()
            is_duration = name.endswith("_ms") and field is not None
            assert_subset(value, round(field * 1000) if is_duration else field)
    else:
        assert actual == expected, (expected, actual)


class Runner:
    """Runs an ordinary case."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self._direct_client = client
        self._reservations: dict[str, Reservation] = {}
        self._tokens: dict[str, str] = {}
        self._scopes = ExitStack()
        self._pool = self._scopes.enter_context(ThreadPoolExecutor(128))
        self._held_requests: dict[str, tuple[threading.Event, Future[Any]]] = {}

    def close(self) -> None:
        self._scopes.close()

    def run(self, steps: list[Any]) -> None:
        for step in steps:
            try:
                actual = self.execute(step)
            except RateLimiterError as error:
                assert step.get("error") in (True, error.code), step
                if "expect" in step:
                    assert isinstance(error, RateLimitExceededError), step
                    assert_subset(step["expect"], describe_denial(error))
                if "may_have_counted" in step:
                    assert error.may_have_counted == step["may_have_counted"], step
            else:
                assert "error" not in step, (step, actual)
                if "expect" in step:
                    assert_subset(step["expect"], actual)

    def execute(self, step: Any) -> Any:
        client = self.client
        key = self._key(step)
        override_fields = ("limits", "tier", "expires_in", "reset_day", "timezone", "layer")
        options = keyword_arguments(step, "cost", "limit", "used", "duration", *override_fields)
        options |= keyword_arguments(step, "literal", "note")
        match step["op"]:
            case "usage":
                return self._direct_client.usage(step["policy"], key, **options)
            case "set_override" | "block" as method:
                options |= keyword_arguments(step, "clear")
                return getattr(client, method)(step["policy"], key, **options)
            case "pause":
                options.setdefault("duration", step.get("retry_after"))
                return {"paused_for": client.pause(step["policy"], key, **options)}
            case "get_override":
                override = client.get_override(step["policy"], key, **options)
                return {"override": override and describe_override(override)}
            case "list_overrides":
                listing = client.list_overrides(step.get("policy"), **options)
                overrides = sorted(listing, key=lambda override: override.key)
                return {"overrides": [describe_override(override) for override in overrides]}
            case "sleep":
                time.sleep(step["ms"] / 1000)
            case "repeat":
                self.run(step["steps"] * step["times"])
            case "eventually":
                self._run_until_passed(step["steps"])
            case "check_all":
                return client.check_all(Check(**check) for check in step["checks"])
            case "charge_all":
                return {"charges": client.charge_all(Check(**check) for check in step["checks"])}
            case "request" if "hold" in step:
                self._hold_request(step)
            case "request":
                return send_request(client, step, handler=lambda: None)
            case "finish":
                may_return, response = self._held_requests[step["request"]]
                may_return.set()
                return response.result(TIMEOUT)
            case "wait":
                max_wait = step["max_wait_ms"] / 1000
                return client.wait(step["policy"], key, max_wait=max_wait, **options)
            case "wait_all":
                checks = [Check(**check) for check in step["checks"]]
                return client.wait_all(checks, max_wait=step["max_wait_ms"] / 1000)
            case "reserve":
                return self._reserve(step)
            case "look":
                error = self._reservations[step["reservation"]].renewal_error
                return {"lost": isinstance(error, UnknownReservationError)}
            case "detach":
                name = step["reservation"]
                self._tokens[name] = self._reservations[name].detach()
            case "settle" | "cancel" as method if step["reservation"] in self._tokens:
                getattr(client, method)(self._tokens[step["reservation"]], *step.get("costs", ()))
            case "settle" | "renew" | "cancel" as method:
                getattr(self._reservations[step["reservation"]], method)(*step.get("costs", ()))
            case method:
                return getattr(client, method)(step["policy"], key, **options)

    def _key(self, step: Any) -> Any:
        if "entry_of" not in step:
            return secrets.token_hex(8) if step.get("key") == "*" else step.get("key")
        [entry] = getattr(self.client, f"list_{step['entry_of']}")(step["policy"])
        return {None: entry, "hash": KeyHash(entry.key), "text": entry.key}[step.get("by")]

    def _reserve(self, step: Any) -> Any:
        checks = [Check(**check) for check in step["checks"]]
        options = keyword_arguments(step, "id", "ttl", "max_hold", "max_wait")
        reservation = self.client.reserve_all(checks, **options)
        self._tokens.pop(step.get("as"), None)
        self._reservations[step.get("as")] = reservation
        return reservation.result

    def _hold_request(self, step: Any) -> None:
        is_running = threading.Event()
        may_return = threading.Event()
        self._scopes.callback(may_return.set)

        def handler() -> None:
            is_running.set()
            may_return.wait()

        response = self._pool.submit(send_request, self.client, step, handler)
        self._held_requests[step["hold"]] = (may_return, response)
        eventually(lambda: is_running.is_set() or response.done())
        assert is_running.is_set(), response.result()

    def _run_until_passed(self, steps: list[Any]) -> None:
        deadline = time.monotonic() + TIMEOUT
        while True:
            try:
                return self.run(steps)
            except AssertionError:
                if time.monotonic() > deadline:
                    raise
            time.sleep(0.02)


class FaultRunner(Runner):
    """Runs a case with a client of its own, behind the faulty proxy."""

    def __init__(
        self, case: Any, cluster: Cluster, connect: Connect, log: pytest.LogCaptureFixture
    ) -> None:
        super().__init__(connect(cluster.endpoints))
        self.setup = post(cluster.control, case)
        self._options = case["client"]
        self._connect = connect
        self._log = log
        self._outcomes: list[Outcome] = []
        self._calls: dict[str, Future[Any]] = {}
        self._cancellations: dict[str, Cancellation] = {}
        self._open()

    def execute(self, step: Any) -> Any:
        match step["op"]:
            case "fault" | "requests":
                post(self.setup["proxy"], step)
            case "join":
                return self._calls[step["call"]].result(TIMEOUT)
            case "abandon":
                self._cancellations[step["call"]].result(TIMEOUT)()
                self._calls[step["call"]].exception(TIMEOUT)
            case "close":
                self.client.close()
            case "reopen":
                self.client.close()
                self._open()
            case "logs":
                return self._count_log_lines()
            case "clear_logs":
                self._log.clear()
            case "outcomes":
                return {"outcomes": [describe_outcome(outcome) for outcome in self._outcomes]}
            case _ if "start" in step:
                self._start(step)
            case _:
                return super().execute(step)

    def _open(self) -> None:
        names = ("on_unavailable", "timeout", "rebalance_interval", "denial_cache_size")
        self.client = self._connect(
            self.setup["endpoints"],
            token=self.setup["token"],
            on_outcome=self._record,
            **keyword_arguments(self._options, *names),
        )

    def _record(self, outcome: Outcome) -> None:
        self._outcomes.append(outcome)
        if self._options.get("callback_fails"):
            raise RuntimeError("the callback is broken")

    def _start(self, step: Any) -> None:
        cancellation: Cancellation = Future()

        def call() -> Any:
            Blocking.cancellation.set(cancellation)
            return Runner.execute(self, step)

        self._cancellations[step["start"]] = cancellation
        self._calls[step["start"]] = self._pool.submit(call)

    def _count_log_lines(self) -> dict[str, int]:
        assert "secret" not in self._log.text
        lines = self._log.messages
        return {
            "warnings": sum(line.startswith("rate limiter check failed") for line in lines),
            "recoveries": sum(line.startswith("rate limiter recovered") for line in lines),
        }
