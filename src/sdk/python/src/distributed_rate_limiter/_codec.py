"""Converts between this package's types and the JSON of the HTTP API."""

import json
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from typing import Any

from ._arguments import require_type
from ._errors import (
    InvalidRequestError,
    PoliciesChangedError,
    ProtocolError,
    RateLimiterError,
    UnauthorizedError,
    UnavailableError,
    UnknownReservationError,
)
from ._http import AttemptFailed, Blame, Endpoint, Response
from ._operation import Reply
from ._types import (
    AtomicDecision,
    Block,
    Charge,
    Check,
    Decision,
    DenialCause,
    KeyUsage,
    NamedLimit,
    Override,
    OverrideChange,
    Usage,
    UsageReport,
)

MAX_KEY_SIZE = 256
MAX_BODY_SIZE = 64 * 1024
MAX_URL_SIZE = 32 * 1024  # Half of the largest request head that a node accepts.
MAX_COST = 2**64 - 1

_encode_json = json.JSONEncoder(separators=(",", ":"), allow_nan=False).encode


def encode_body(fields: object) -> bytes:
    body = _encode_json(fields).encode()
    # A node may close the connection on an oversized request, which would look like an outage and
    # pass under on_unavailable="allow".
    if len(body) > MAX_BODY_SIZE:
        message = f"the request has {len(body)} bytes, but at most {MAX_BODY_SIZE} are allowed"
        raise InvalidRequestError(message, "body-too-large")
    return body


def validate_target(target: str) -> None:
    """A node may close the connection on an oversized URL, which would open the circuit breaker."""
    if len(target) > MAX_URL_SIZE:
        message = f"the URL has more than {MAX_URL_SIZE} bytes; shorten the key"
        raise InvalidRequestError(message, "bad-request")


def encode_checks(checks: Sequence[Check]) -> list[dict[str, object]]:
    """Rejects what a node could not parse, which would fail the other checks of a batch too."""
    encoded: list[dict[str, object]] = []
    for policy, key, cost, limit in checks:
        validate_key(policy, key)
        validate_cost(policy, cost)
        encoded.append({"policy": policy, "key": key, "cost": cost})
        if limit is not None:
            _validate_limit(policy, limit)
            encoded[-1]["limit"] = limit
    return encoded


def validate_cost(policy: str, cost: object) -> None:
    if isinstance(cost, bool) or not isinstance(cost, int):
        message = f"the cost for {policy!r} must be an int, not {cost!r}"
        raise InvalidRequestError(message, "bad-request")
    if cost < 0:
        message = f"the cost for {policy!r} must be at least 0"
        raise InvalidRequestError(message, "cost-negative")
    if cost > MAX_COST:
        message = f"the cost for {policy!r} is above any limit"
        raise InvalidRequestError(message, "cost-above-limit")


def validate_key(policy: str, key: object) -> None:
    require_type("policy", policy, str, "a str")
    # A null key would make the node fall back on the address of this client.
    if not isinstance(key, str):
        raise TypeError(f"the key for {policy!r} must be a str, not {type(key).__name__}")
    try:
        size = len(key.encode())
    except UnicodeEncodeError:
        message = f"the key for {policy!r} has a lone surrogate, so it is not valid Unicode"
        raise InvalidRequestError(message, "key-not-utf8") from None
    if size == 0:
        raise InvalidRequestError(f"the key for {policy!r} is empty", "key-empty")
    if size > MAX_KEY_SIZE:
        message = f"the key for {policy!r} has more than {MAX_KEY_SIZE} bytes; hash it"
        raise InvalidRequestError(message, "key-too-long")


def _validate_limit(policy: str, limit: object) -> None:
    items = limit if isinstance(limit, list | tuple) else [limit]
    if not all(isinstance(item, str) for item in items):
        message = f'the limit for {policy!r} must be like "100/min", or a list, not {limit!r}'
        raise InvalidRequestError(message, "invalid-limit")


def interpret[T](endpoint: Endpoint, reply: Reply, parse: Callable[[Response], T]) -> T:
    """Returns the parsed response, or raises the error that `reply` stands for."""
    # Each call gets its own error, because the calls of a batch share the reply.
    if isinstance(reply, ProtocolError):
        raise ProtocolError(reply.args[0], reply.code, reply.may_have_counted)
    if isinstance(reply, AttemptFailed):
        # A TLS misconfiguration is no outage: if outages are allowed, it would disable all limits.
        if reply.tls_rejected:
            advice = "check the CA and the client certificate"
            message = f"TLS with {endpoint.url} failed: {reply}; {advice}"
            raise UnauthorizedError(message, "tls-failed")
        if reply.not_tls:
            raise endpoint.protocol_error("expected TLS")
        # End users can cause this by holding connections open, so it must not fail open.
        if reply.out_of_files:
            message = f"cannot connect to {endpoint.url}: {reply}; raise the limit on open files"
            raise UnavailableError(message, "too-many-open-files")
        if reply.blame is Blame.CLIENT_OVERLOAD:
            message = f"all connections to {endpoint.url} stayed busy; make fewer calls at once"
            raise UnavailableError(message, "client-overloaded", reply.sent)
        code = "deadline-exceeded" if reply.timed_out else "unreachable"
        message = f"no node answered; the last one tried was {endpoint.url}: {reply}"
        raise UnavailableError(message, code, reply.sent, reply.retry_after)

    status = reply.status
    try:
        if 200 <= status < 300 or (status == 429 and reply.json["code"] == "denied"):
            return parse(reply)
        raise _parse_problem(reply)
    except AttributeError, KeyError, TypeError, ValueError:
        body = reply.body or reply.json
        raise endpoint.protocol_error(f"status {status} with {body!r:.80}") from None


def _parse_problem(response: Response) -> RateLimiterError:
    status = response.status
    problem = response.json
    code = problem["code"]
    message = problem["detail"]
    for error in problem.get("errors", ()):
        message += f"\nline {error['line']}: {error['message']}"
    kind: type[RateLimiterError] = InvalidRequestError
    if status >= 500 or status == 408:
        kind = UnavailableError
    elif status in (401, 403):
        kind = UnauthorizedError
    elif code == "unknown-reservation":
        kind = UnknownReservationError
    elif code == "policies-changed":
        kind = PoliciesChangedError
    retry_after = response.retry_after
    if "retry_after_ms" in problem:
        retry_after = problem["retry_after_ms"] / 1000
    result = kind(message, code, bool(problem["may_have_counted"]), retry_after)
    if isinstance(result, UnavailableError):
        result.is_lasting = bool(problem.get("lasting"))
    return result


def parse_result(response: Response, count: int) -> AtomicDecision:
    body = response.json
    decisions = tuple(map(_parse_decision, body["decisions"]))
    if len(decisions) != count or not isinstance(body["allowed"], bool):
        raise ValueError
    return AtomicDecision(body["allowed"], body["retry_after_ms"] / 1000, decisions)


def parse_peek(response: Response) -> AtomicDecision:
    decision = _parse_decision(response.json)
    return AtomicDecision(decision.allowed, decision.retry_after, (decision,))


def _parse_decision(body: Any) -> Decision:
    decision = Decision(
        body["policy"],
        body["allowed"] is True,
        body["source"],
        body["limit"],
        body["window_ms"] / 1000,
        body["remaining"],
        body["reset_after_ms"] / 1000,
        body["retry_after_ms"] / 1000,
        body["shadow_denied"],
        replenish_after=body["replenish_after_ms"] / 1000,
    )
    if "cause" in body:
        cause = body["cause"]
        is_reserved = cause.get("reserved", False)
        is_tolerance = cause.get("tolerance", False)
        decision.cause = DenialCause(cause["type"], cause.get("limit"), is_reserved, is_tolerance)
        decision.permanent_block = body.get("permanent_block", False)
    if "limits" in body:
        decision.limits = tuple(
            NamedLimit(item["name"], item["limit"], item["window_ms"] / 1000)
            for item in body["limits"]
        )
    return decision


def parse_charges(response: Response, count: int) -> list[Charge]:
    charges = [
        Charge(
            item["policy"],
            item["within_limit"] is True,
            item["limit"],
            item["window_ms"] / 1000,
            item["remaining"],
            item["reset_after_ms"] / 1000,
        )
        for item in response.json["charges"]
    ]
    if len(charges) != count:
        raise ValueError
    return charges


def parse_usage(response: Response) -> UsageReport:
    body = response.json
    return UsageReport(tuple(_parse_limits(body)), _parse_block(body), body["tier"])


def parse_key_usage(body: Any) -> KeyUsage:
    limits = tuple(_parse_limits(body))
    block = _parse_block(body)
    return KeyUsage(body["policy"], body["key"], body["tier"], body["share"], limits, block)


def _parse_block(body: Any) -> Block | None:
    if "block" not in body:
        return None
    block = body["block"]
    expires_in = block["expires_in_ms"] / 1000 if "expires_in_ms" in block else None
    return Block(expires_in, block["automatic"])


def _parse_limits(body: Any) -> list[Usage]:
    return [
        Usage(
            item["definition"],
            item["type"],
            item["limit"],
            item["window_ms"] / 1000,
            item["used"],
            item["remaining"],
            item["reset_after_ms"] / 1000,
            _parse_time(item["resets_at_ms"]),
        )
        for item in body["limits"]
    ]


def _parse_time(unix_ms: int | None) -> datetime | None:
    return None if unix_ms is None else datetime.fromtimestamp(unix_ms / 1000, UTC)


def parse_override(body: Any) -> Override:
    return Override(
        policy=body["policy"],
        key=body["key"],
        layer=body["layer"],
        limits=tuple(body["limits"]) if "limits" in body else None,
        tier=body.get("tier"),
        expires_in=body["expires_in_ms"] / 1000 if "expires_in_ms" in body else None,
        reset_day=body.get("reset_day"),
        timezone=body.get("timezone"),
        automatic=body.get("automatic", False),
        note=body.get("note"),
    )


def parse_override_change(response: Response) -> OverrideChange:
    body = response.json
    return OverrideChange(
        override=parse_override(body["override"]) if "override" in body else None,
        hidden_by=tuple(map(parse_override, body["hidden_by"])),
    )


def parse_pause(response: Response) -> float:
    return float(response.json["paused_for_ms"]) / 1000


def expect_no_content(response: Response) -> None:
    if response.status != 204:
        raise ValueError
