"""What the framework integrations share."""

import json
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any

from ._async import AsyncClient
from ._core import logger
from ._errors import InvalidRequestError, UnavailableError
from ._sync import Client
from ._types import AtomicDecision, Check, InlineLimit

# Keys and costs come from the incoming request, so these are its sender's fault.
_SENDER_ERRORS = ("key-empty", "key-too-long", "cost-above-limit")


@dataclass(frozen=True)
class Rule:
    """Applies a policy to incoming requests. Its functions receive the framework's request."""

    policy: str
    key: Callable[[Any], str | None] | None = None
    """Returns the key, or None to skip this rule. The default is the client's address."""
    cost: int | Callable[[Any], int] = 1
    limit: InlineLimit = None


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
    client: Client, rules: Iterable[Rule], request: object, address: str | None
) -> Verdict:
    checks = _checks(rules, request, address)
    try:
        return _from_result(client.check_all(checks)) if checks else Verdict(HTTPStatus.OK, {})
    except (InvalidRequestError, UnavailableError) as error:
        return _from_error(error)


async def evaluate_async(
    client: AsyncClient, rules: Iterable[Rule], request: object, address: str | None
) -> Verdict:
    if not (checks := _checks(rules, request, address)):
        return Verdict(HTTPStatus.OK, {})
    try:
        return _from_result(await client.check_all(checks))
    except (InvalidRequestError, UnavailableError) as error:
        return _from_error(error)


def _checks(rules: Iterable[Rule], request: object, address: str | None) -> list[Check]:
    checks = []
    for rule in rules:
        # Clients without an address, as on a Unix socket, share a key rather than go unlimited.
        key = rule.key(request) if rule.key else address or "unknown"
        if key is not None:
            cost = rule.cost(request) if callable(rule.cost) else rule.cost
            checks.append(Check(rule.policy, key, cost, rule.limit))
    return checks


def _from_result(result: AtomicDecision) -> Verdict:
    if result.allowed:
        status = HTTPStatus.OK
    elif all(d.allowed or d.source == "degraded" for d in result.decisions):
        status = HTTPStatus.SERVICE_UNAVAILABLE
    else:
        status = HTTPStatus.TOO_MANY_REQUESTS
    return Verdict(status, result.headers(), result)


def _from_error(error: InvalidRequestError | UnavailableError) -> Verdict:
    if isinstance(error, UnavailableError):
        logger.warning("answering 503: %s", error)
        return Verdict(HTTPStatus.SERVICE_UNAVAILABLE, {"Retry-After": "1"})
    if error.code in _SENDER_ERRORS:
        return Verdict(HTTPStatus.BAD_REQUEST, {})
    raise error
