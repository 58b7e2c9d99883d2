"""Requests and results. All durations are in seconds."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from enum import Enum
from math import ceil
from typing import Literal, NamedTuple, TypeAlias

Source: TypeAlias = Literal["owner", "forwarded", "cached", "degraded", "unlimited", "blocked"]
LimitType: TypeAlias = Literal["sliding_window", "token_bucket", "calendar_quota", "concurrency"]
InlineLimit: TypeAlias = str | Sequence[str] | None
OverrideLayer: TypeAlias = Literal["block", "temporary", "permanent"]
"""A key's layers from the top down. Each setting comes from the topmost layer that has it."""

OverrideField: TypeAlias = Literal["limits", "tier", "reset_day", "timezone"]
"""A field that `set_override` can clear."""


class Keep(Enum):
    """The default of `set_override`'s fields. It differs from None, which clears a field."""

    KEEP = "keep"


KEEP = Keep.KEEP

# The largest integer in a structured header field (RFC 9651).
_MAX_INTEGER = 999_999_999_999_999


class Check(NamedTuple):
    """Asks for `cost` permits for a key. `limit` is inline, such as "100/min", or a list."""

    policy: str
    key: str
    cost: int = 1
    limit: InlineLimit = None


CheckLike: TypeAlias = Check | tuple[str, str] | tuple[str, str, int]


@dataclass(frozen=True, slots=True)
class NamedLimit:
    """One of a policy's several limits, with its name in the RateLimit headers."""

    name: str
    limit: int
    window: float


@dataclass(frozen=True, slots=True)
class DenialCause:
    """What has denied a check, or would have if it were enforced."""

    type: str
    """One of "limit", "admin_block", "policy_block", "block_for" and "pause".

    A newer node may send another, which should be treated like a block.
    """
    limit: str | None = None
    """If the type is "limit", the limit that the cost did not fit into, such as "100/min"."""

    def __str__(self) -> str:
        return self.limit or self.type


@dataclass(slots=True)
class Decision:
    """The answer to one check, for the limit that decided. It is true if allowed."""

    policy: str
    allowed: bool
    source: Source
    """"degraded" means that the counts were unavailable and a fallback decided."""
    limit: int = 0
    window: float = 0
    """For a token bucket, the time to refill it. For a concurrency limit, 0."""
    remaining: int = 0
    reset_after: float = 0
    """The time until the whole limit is available again."""
    retry_after: float = 0
    """After a denial, the time until the same check can succeed."""
    shadow_denied: bool = False
    """Whether a shadow limit, or a policy in shadow mode, would have denied."""
    limits: tuple[NamedLimit, ...] = ()
    """The key's limits, if it has several."""
    replenish_after: float = 0
    """The time until more permits are available, or 0 if none are used."""
    cause: DenialCause | None = None
    """It is set if the check was denied or is `shadow_denied`, unless the decision is degraded."""

    def __bool__(self) -> bool:
        return self.allowed

    @property
    def has_counts(self) -> bool:
        """Whether `limit`, `window`, `remaining` and `reset_after` describe a real limit."""
        return self.source not in ("degraded", "unlimited", "blocked")


@dataclass(slots=True)
class AtomicDecision:
    """The answer to checks that are counted all or not at all. It is true if allowed."""

    allowed: bool
    retry_after: float
    decisions: tuple[Decision, ...]

    def __bool__(self) -> bool:
        return self.allowed

    def headers(self) -> dict[str, str]:
        """Returns `RateLimit-Policy`, `RateLimit` and `Retry-After` as a node would send them."""
        quotas = [quota for decision in self.decisions for quota in _quotas(decision)]
        tightest: dict[str, _Quota] = {}
        for quota in quotas:
            if quota.name not in tightest or quota.slack < tightest[quota.name].slack:
                tightest.pop(quota.name, None)
                tightest[quota.name] = quota
        # The caller cannot use the other policies' permits while one of its keys is blocked.
        usages = [q for q in tightest.values() if q.is_block] or tightest.values()
        headers = {
            "RateLimit-Policy": ", ".join(q.policy for q in tightest.values()),
            "RateLimit": ", ".join(q.usage for q in usages if q.usage),
            "Retry-After": "" if self.allowed else str(ceil(self.retry_after)),
        }
        return {name: value for name, value in headers.items() if value}


@dataclass(frozen=True, slots=True)
class Charge:
    """A cost that has been counted in full, and the state of the key's tightest limit after it."""

    policy: str
    within_limit: bool
    """False if the cost did not fit, or if the key is blocked."""
    limit: int
    window: float
    remaining: int
    reset_after: float
    """The time until the whole limit is available again."""


@dataclass(frozen=True, slots=True)
class Usage:
    """How much of one limit a key has used."""

    type: LimitType
    limit: int
    window: float
    used: int
    remaining: int
    reset_after: float
    resets_at: datetime | None = None
    """When a calendar quota's current period ends, in UTC. It is None for other types."""


@dataclass(frozen=True, slots=True)
class Block:
    """What denies all checks of a key: an admin, the policy file, `block_for` or a pause."""

    expires_in: float | None
    """The seconds until the key is no longer blocked, or None if the block does not expire."""
    automatic: bool
    """Whether only `block_for` or a pause blocks the key."""


@dataclass(frozen=True, slots=True)
class UsageReport:
    """A key's usage of its limits, its block and its tier."""

    limits: tuple[Usage, ...]
    """One for each limit, even beneath a block. Empty if the limits are unlimited or blocked."""
    block: Block | None = None
    """If set, the key's checks are denied, however many permits remain."""
    tier: str | None = None


@dataclass(frozen=True, slots=True)
class KeyUsage:
    """One key of `Client.list_usage`."""

    policy: str
    key: str
    tier: str | None
    share: float
    """The highest used/limit among the key's limits of the requested type. It can exceed 1."""
    limits: tuple[Usage, ...]
    block: Block | None = None


@dataclass(frozen=True, slots=True)
class Override:
    """One layer of a key's overrides. A setting that is None is left to the layers below."""

    policy: str
    key: str
    layer: OverrideLayer
    limits: tuple[str, ...] | None = None
    tier: str | None = None
    expires_in: float | None = None
    """The time that was left when it was read, if it expires."""
    reset_day: int | None = None
    timezone: str | None = None
    automatic: bool = False
    """Whether this is a block that the policy's `block_for` or a pause has set."""
    note: str | None = None
    """Why an admin has blocked the key."""


@dataclass(frozen=True, slots=True)
class OverrideChange:
    """What `set_override` has done."""

    override: Override | None
    """What the layer holds now, or None if its last field was cleared."""
    hidden_by: tuple[Override, ...]
    """The higher layers that hide all or part of the change until they expire or are lifted."""


@dataclass(frozen=True, slots=True)
class PolicyFile:
    """The cluster's policy file as TOML, and the version that `put_policies` needs."""

    toml: str
    etag: str


class _Quota(NamedTuple):
    name: str
    policy: str
    usage: str
    slack: tuple[float, ...]
    """Lowest for a block, then for the longest wait, and then for the fewest remaining permits."""
    is_block: bool = False


def _quotas(decision: Decision) -> list[_Quota]:
    is_block = (
        not decision.allowed and decision.cause is not None and decision.cause.type != "limit"
    )
    seconds = decision.replenish_after if decision.allowed else decision.retry_after
    if is_block and decision.source == "blocked":
        name = decision.policy
        usage = f'"{name}";r=0;t={ceil(seconds)}'
        return [_Quota(name, f'"{name}";q=0', usage, (-1, -seconds), is_block)]
    if not decision.has_counts:
        return []

    quotas = []
    for item in decision.limits or [NamedLimit(decision.policy, decision.limit, decision.window)]:
        policy = f'"{item.name}";q={min(item.limit, _MAX_INTEGER)}'
        if item.window == 0:
            policy += ';qu="concurrent-requests"'
        elif item.window % 1 == 0:
            policy += f";w={int(item.window)}"
        if (item.limit, item.window) != (decision.limit, decision.window):
            quotas.append(_Quota(item.name, policy, "", (1, item.limit)))
            continue
        usage = f'"{item.name}";r={min(decision.remaining, _MAX_INTEGER)};t={ceil(seconds)}'
        wait_rank = 1 if decision.allowed else -seconds
        slack = (-1 if is_block else 0, wait_rank, decision.remaining, item.limit)
        quotas.append(_Quota(item.name, policy, usage, slack, is_block))
    return quotas
