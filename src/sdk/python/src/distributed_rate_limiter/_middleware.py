"""What the framework integrations share."""

import json
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from http import HTTPStatus
from math import ceil
from typing import Any, Protocol

from ._errors import SENDER_ERRORS, InvalidRequestError, UnavailableError
from ._types import AtomicDecision, Check, InlineLimit


class Limiter(Protocol):
    """What middleware needs of a `Client`. A test can pass a stub."""

    def check_all(self, checks: list[Check], /) -> AtomicDecision: ...


class AsyncLimiter(Protocol):
    """What middleware needs of an `AsyncClient`. A test can pass a stub."""

    async def check_all(self, checks: list[Check], /) -> AtomicDecision: ...


@dataclass(frozen=True)
class Rule:
    """Applies a policy to incoming requests. Its functions receive the framework's request."""

    policy: str
    key: Callable[[Any], str | None] | None = None
    """Returns the key, or None to skip this rule. The default is the client's address."""
    cost: int | Callable[[Any], int] = 1
    limit: InlineLimit | Callable[[Any], InlineLimit] = None
    """An inline limit such as "100/min". With None, `policy` must be in the policy file."""


@dataclass(frozen=True)
class Verdict:
    """How to answer an incoming request."""

    status: HTTPStatus
    """200 to serve it, 429 if denied, 503 in an outage, 400 if its key or cost is invalid."""
    headers: dict[str, str]
    result: AtomicDecision | None = None

    @property
    def allowed(self) -> bool:
        return self.status == HTTPStatus.OK

    def problem(self) -> bytes:
        """Returns the default body of a rejection (RFC 9457)."""
        return json.dumps({"title": self.status.phrase, "status": self.status}).encode()


def evaluate(
    client: Limiter,
    rules: Iterable[Rule],
    request: object,
    address: str | None,
    headers: bool = True,
) -> Verdict:
    if not (checks := _checks(rules, request, address)):
        return Verdict(HTTPStatus.OK, {})
    try:
        return _from_result(client.check_all(checks), headers)
    except (InvalidRequestError, UnavailableError) as error:
        return _from_error(error)


async def evaluate_async(
    client: AsyncLimiter,
    rules: Iterable[Rule],
    request: object,
    address: str | None,
    headers: bool = True,
) -> Verdict:
    if not (checks := _checks(rules, request, address)):
        return Verdict(HTTPStatus.OK, {})
    try:
        return _from_result(await client.check_all(checks), headers)
    except (InvalidRequestError, UnavailableError) as error:
        return _from_error(error)


def _checks(rules: Iterable[Rule], request: object, address: str | None) -> list[Check]:
    checks = []
    for rule in rules:
        # Clients without an address, as on a Unix socket, share a key rather than go unlimited.
        key = rule.key(request) if rule.key else address or "unknown"
        if key is not None:
            cost = rule.cost(request) if callable(rule.cost) else rule.cost
            limit = rule.limit(request) if callable(rule.limit) else rule.limit
            checks.append(Check(rule.policy, key, cost, limit))
    return checks


def _from_result(result: AtomicDecision, with_headers: bool) -> Verdict:
    if result.allowed:
        status = HTTPStatus.OK
    elif all(d.allowed or d.source == "degraded" for d in result.decisions):
        status = HTTPStatus.SERVICE_UNAVAILABLE
    else:
        status = HTTPStatus.TOO_MANY_REQUESTS
    headers = result.headers()
    if not with_headers:
        headers = {name: value for name, value in headers.items() if name == "Retry-After"}
    return Verdict(status, headers, result)


def _from_error(error: InvalidRequestError | UnavailableError) -> Verdict:
    if isinstance(error, UnavailableError) or error.code == "new-key-refused":
        retry_after = max(1, ceil(error.retry_after))
        return Verdict(HTTPStatus.SERVICE_UNAVAILABLE, {"Retry-After": str(retry_after)})
    if error.code in SENDER_ERRORS:
        return Verdict(HTTPStatus.BAD_REQUEST, {})
    raise error
