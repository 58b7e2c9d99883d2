"""Exact, durable, cluster-wide rate limits."""

from ._async import AsyncClient, AsyncReservation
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
from ._middleware import AsyncLimiter, Limiter, Rule, Verdict
from ._options import Options
from ._report import Outcome
from ._sync import Client, Reservation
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
    OverrideField,
    OverrideLayer,
    PolicyFile,
    Usage,
    UsageReport,
)

__all__ = [
    "AsyncClient",
    "AsyncLimiter",
    "AsyncReservation",
    "AtomicDecision",
    "Block",
    "Charge",
    "Check",
    "Client",
    "Decision",
    "DenialCause",
    "InvalidRequestError",
    "KeyUsage",
    "Limiter",
    "NamedLimit",
    "Options",
    "Outcome",
    "Override",
    "OverrideChange",
    "OverrideField",
    "OverrideLayer",
    "PoliciesChangedError",
    "PolicyFile",
    "ProtocolError",
    "RateLimitExceededError",
    "RateLimiterError",
    "Reservation",
    "Rule",
    "UnauthorizedError",
    "UnavailableError",
    "UnknownReservationError",
    "Usage",
    "UsageReport",
    "Verdict",
]
