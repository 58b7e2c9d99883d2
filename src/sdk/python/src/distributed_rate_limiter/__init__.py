"""Exact, durable, cluster-wide rate limits."""

from ._async import AsyncClient, AsyncReservation
from ._core import Options
from ._errors import (
    InvalidRequestError,
    PoliciesChangedError,
    ProtocolError,
    RateLimiterError,
    RateLimitExceededError,
    UnauthorizedError,
    UnavailableError,
    UnknownReservationError,
)
from ._middleware import Rule, Verdict
from ._sync import Client, Reservation
from ._types import Check, Decision, NamedLimit, Override, Policies, Result, Usage

__all__ = [
    "AsyncClient",
    "AsyncReservation",
    "Check",
    "Client",
    "Decision",
    "InvalidRequestError",
    "NamedLimit",
    "Options",
    "Override",
    "Policies",
    "PoliciesChangedError",
    "ProtocolError",
    "RateLimitExceededError",
    "RateLimiterError",
    "Reservation",
    "Result",
    "Rule",
    "UnauthorizedError",
    "UnavailableError",
    "UnknownReservationError",
    "Usage",
    "Verdict",
]
