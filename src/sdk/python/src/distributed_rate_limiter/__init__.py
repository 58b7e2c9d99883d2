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
from ._types import AtomicDecision, Check, Decision, NamedLimit, Override, Policies, Usage

__all__ = [
    "AsyncClient",
    "AsyncReservation",
    "AtomicDecision",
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
    "Rule",
    "UnauthorizedError",
    "UnavailableError",
    "UnknownReservationError",
    "Usage",
    "Verdict",
]
