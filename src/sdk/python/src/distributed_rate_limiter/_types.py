"""Requests and results. All durations are in seconds."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from enum import Enum
from math import ceil
from typing import Literal, NamedTuple, TypeAlias, get_args

Source: TypeAlias = Literal["owner", "forwarded", "cached", "degraded", "unlimited", "blocked"]
LimitType: TypeAlias = Literal["sliding_window", "token_bucket", "calendar_quota", "concurrency"]
InlineLimit: TypeAlias = str | Sequence[str] | None
HeaderStyle: TypeAlias = Literal["ietf", "x-ratelimit", "both", "none"]
OverrideLayer: TypeAlias = Literal["block", "temporary", "permanent"]
OverrideField: TypeAlias = Literal["limits", "tier", "reset_day", "timezone"]


class Keep(Enum):
    """The default value of the fields of `Client.set_override`. You do not need to pass it."""

    KEEP = "keep"
    """Leaves the field unchanged, whereas `None` removes it."""


KEEP = Keep.KEEP

# The largest integer in a structured header field (RFC 9651).
_MAX_INTEGER = 999_999_999_999_999


class Check(NamedTuple):
    """One of several checks that you pass to a method such as `Client.check_all`."""

    policy: str
    """The name of the policy."""
    key: str
    """The key, which has 1 to 256 bytes of UTF-8."""
    cost: int = 1
    """The number of permits to take. It must be 0 or more, and the default is 1."""
    limit: InlineLimit = None
    """An `InlineLimit`, such as `"100/min"`, for a policy that is not in the policy file."""


CheckLike: TypeAlias = Check | tuple[str, str] | tuple[str, str, int]


@dataclass(frozen=True, slots=True)
class NamedLimit:
    """One of the limits in `Decision.limits`."""

    name: str
    """The name of the limit in the `RateLimit` headers, such as `"api:100/min"`."""
    limit: int
    """The number of permits that the limit allows. For a token bucket, this is the burst."""
    window: float
    """The length of the limit's window in seconds, as in `Decision.window`."""


@dataclass(frozen=True, slots=True)
class DenialCause:
    """The reason why a check was denied, or why a limit on trial would have denied it.

    Converting it to a string gives `limit` if that is set, and otherwise `type`.
    """

    type: str
    """The kind of cause.

    - `"limit"` means that one of the key's limits did not have enough permits left.
    - `"admin_block"` means that an admin has blocked the key.
    - `"policy_block"` means that the policy file blocks the key or its tier.
    - `"block_for"` means that the key exceeded a limit earlier, and that the policy's `block_for`
      setting blocks it for a while.
    - `"pause"` means that the key has been paused, as by `Client.pause`.

    A newer node may send other values. Treat those like a block.
    """
    limit: str | None = None
    """The limit that was exceeded, such as `"100/min"`. It is `None` unless `type` is `"limit"`."""
    reserved: bool = False
    """Whether the check would fit without the estimates of the key's open reservations.

    They can be settled for less at any moment, so the retry time is then only a short hint.
    """
    tolerance: bool = False
    """Whether the check would fit without the share that the policy's `tolerance` gives up."""

    def __str__(self) -> str:
        return self.limit or self.type


@dataclass(slots=True)
class Decision:
    """The answer to one check. It is true in an `if` statement if the check was allowed.

    If the key has several limits, the numbers describe one of them. After a denial, that is the
    limit with the longest wait. Otherwise it is the limit with the fewest permits left, not
    counting concurrency limits.
    """

    policy: str
    """The name of the policy."""
    allowed: bool
    """Whether the request may go ahead."""
    source: Source
    """How the decision was made.

    - `"owner"` means that the node that the client contacted has made the decision.
    - `"forwarded"` means that this node has passed the check on to the node that owns the key.
    - `"cached"` means that the client has repeated a recent denial from its denial cache.
    - `"degraded"` means that there was an outage, and that the policy's `on_failure` or the
      client's `on_unavailable` has decided without the key's counts.
    - `"unlimited"` means that the key has no limit, so nothing was counted.
    - `"blocked"` means that the key is blocked or paused, so nothing was counted.
    """
    limit: int = 0
    """The number of permits that the limit allows. For a token bucket, this is the burst."""
    window: float = 0
    """The length of the limit's window in seconds.

    For a token bucket, this is the time that an empty bucket takes to refill. For a calendar quota,
    it is the length of the period, where a month counts as 31 days and a year as 366. For a
    concurrency limit, it is 0.
    """
    remaining: int = 0
    """The number of permits that are left."""
    reset_after: float = 0
    """The number of seconds until all of the limit's permits are available again."""
    retry_after: float = 0
    """The number of seconds until the same check can be allowed, or 0 if it was allowed."""
    shadow_denied: bool = False
    """Whether the check was allowed, but a limit on trial would have denied it.

    A limit is on trial if it is marked `shadow`, or if its policy has `shadow = true`.
    """
    limits: tuple[NamedLimit, ...] = ()
    """All of the key's limits if it has several. Otherwise this is empty."""
    replenish_after: float = 0
    """The number of seconds until more permits become available, or 0 if none are in use."""
    cause: DenialCause | None = None
    """Why the check was denied, or why it is `shadow_denied`.

    It is `None` for any other allowed check, and for a degraded decision.
    """
    permanent_block: bool = False
    """Whether the key has a block that does not expire.

    `retry_after` then only says when to ask again, in case the block has been lifted.
    """

    def __bool__(self) -> bool:
        return self.allowed

    @property
    def has_counts(self) -> bool:
        """Whether `limit`, `window`, `remaining` and `reset_after` describe a real limit.

        They do not if `source` is `"degraded"`, `"unlimited"` or `"blocked"`.
        """
        return self.source not in ("degraded", "unlimited", "blocked")


@dataclass(slots=True)
class AtomicDecision:
    """The answer to several checks, of which either all or none were counted.

    It is true in an `if` statement if the checks were allowed.
    """

    allowed: bool
    """Whether all of the checks were allowed."""
    retry_after: float
    """The longest `retry_after` among the denied checks, in seconds, or 0 if all were allowed."""
    decisions: tuple[Decision, ...]
    """The decision on each check, in the order of the checks."""

    def __bool__(self) -> bool:
        return self.allowed

    def headers(self, style: HeaderStyle = "ietf") -> dict[str, str]:
        """Builds the rate limit headers for your own HTTP response.

        Args:
            style: Which headers to build. See `HeaderStyle`.

        Returns:
            The headers of that style and, after a denial, `Retry-After`, as a node would send them.
            A header that would be empty is left out.
        """
        require_header_style(style)
        quotas = [quota for decision in self.decisions for quota in _quotas(decision)]
        headers = _ietf_headers(quotas) if style in ("ietf", "both") else {}
        if style in ("x-ratelimit", "both"):
            headers |= _x_ratelimit_headers(quotas)
        headers["Retry-After"] = "" if self.allowed else str(ceil(self.retry_after))
        return {name: value for name, value in headers.items() if value}


@dataclass(frozen=True, slots=True)
class Charge:
    """The result of `Client.charge`.

    If the key has several limits, the numbers describe the tightest one after the charge.
    """

    policy: str
    """The name of the policy."""
    within_limit: bool
    """False if the cost exceeded the remaining permits, or if the key is blocked or paused.

    The cost has been counted either way, unless the policy file blocks the key.
    """
    limit: int
    """The number of permits that the limit allows. For a token bucket, this is the burst."""
    window: float
    """The length of the limit's window in seconds, as in `Decision.window`."""
    remaining: int
    """The number of permits that are left."""
    reset_after: float
    """The number of seconds until all of the limit's permits are available again."""


@dataclass(frozen=True, slots=True)
class Usage:
    """How much of one limit a key has used."""

    definition: str
    """The limit in the syntax of the policy file, such as `"1000/calendar-month"`."""
    type: LimitType
    """The type of the limit. See `LimitType`."""
    limit: int
    """The number of permits that the limit allows. For a token bucket, this is the burst."""
    window: float
    """The length of the limit's window in seconds, as in `Decision.window`."""
    used: int
    """The number of permits that currently count towards the limit."""
    remaining: int
    """The number of permits that are left."""
    reset_after: float
    """The number of seconds until all of the limit's permits are available again."""
    resets_at: datetime | None = None
    """When the current period of a calendar quota ends, in UTC. For other types, it is `None`."""


@dataclass(frozen=True, slots=True)
class Block:
    """A block or a pause, during which all checks of a key are denied."""

    expires_in: float | None
    """The number of seconds until the block ends, or `None` if it does not expire."""
    automatic: bool
    """Whether the key is blocked only by a pause or by the policy's `block_for` setting.

    It is false if an admin or the policy file blocks the key.
    """


@dataclass(frozen=True, slots=True)
class UsageReport:
    """The result of `Client.usage`."""

    limits: tuple[Usage, ...]
    """The usage of each of the key's limits, which is listed even while the key has a `block`.

    It is empty if the key is `unlimited`, or if it has no limits other than `blocked`.
    """
    block: Block | None = None
    """The key's block or pause, if any. It denies all checks, however many permits remain."""
    tier: str | None = None
    """The tier that gives the key its limits, or `None` if they do not come from a tier."""


@dataclass(frozen=True, slots=True)
class KeyUsage:
    """The usage of one key, as listed by `Client.list_usage`."""

    policy: str
    """The name of the policy."""
    key: str
    """The key, or its hash if it is secret. To name the key in a call, pass the whole entry."""
    tier: str | None
    """The tier that gives the key its limits, or `None` if they do not come from a tier."""
    share: float
    """The largest fraction that the key has used of any of its limits, such as 0.8 for 80%.

    It can exceed 1. If you have passed a `type`, only limits of that type are considered.
    """
    limits: tuple[Usage, ...]
    """The usage of each of the key's limits."""
    block: Block | None = None
    """The key's block or pause, if any. It denies all checks, however many permits remain."""


@dataclass(frozen=True, slots=True)
class Override:
    """Settings for one key that replace what its policy says.

    If a setting is `None`, this override does not change it. See `OverrideLayer` for how a key's
    overrides combine.
    """

    policy: str
    """The name of the policy."""
    key: str
    """The key, or its hash if it is secret. To name the key in a call, pass the whole override."""
    layer: OverrideLayer
    """Whether this is the key's block, its temporary override or its permanent override."""
    limits: tuple[str, ...] | None = None
    """The key's own limits, such as `("600/min",)`."""
    tier: str | None = None
    """The name of the tier that the key is in."""
    expires_in: float | None = None
    """How many seconds were left when the override was read, or `None` if it does not expire."""
    reset_day: int | None = None
    """The day of the month, from 1 to 31, on which the key's monthly quotas reset."""
    timezone: str | None = None
    """The IANA time zone of the key's calendar quotas, such as `"Asia/Tokyo"`."""
    automatic: bool = False
    """Whether this is a pause, or a block that the policy's `block_for` setting has started."""
    note: str | None = None
    """The reason that an admin has given for a block."""


@dataclass(frozen=True, slots=True)
class KeyHash:
    """Names a key by the hash that is shown for it under `secret_keys`. See `KeyRef`."""

    value: str
    """The whole hash, including `hash:`."""


KeyRef: TypeAlias = str | KeyHash | Override | KeyUsage


@dataclass(frozen=True, slots=True)
class OverrideChange:
    """The result of `Client.set_override`."""

    override: Override | None
    """The override after the change, or `None` if you have removed its last field."""
    hidden_by: tuple[Override, ...]
    """The key's other overrides that take precedence over all or part of the change.

    For example, a new permanent tier has no effect while the key has a temporary limit.
    """


@dataclass(frozen=True, slots=True)
class PolicyFile:
    """The cluster's policy file, as returned by `Client.get_policies`."""

    toml: str
    """The text of the file."""
    etag: str
    """Identifies this version of the file. Pass it to `Client.put_policies`."""


class _Quota(NamedTuple):
    name: str
    policy: str
    usage: str
    slack: tuple[float, ...]
    """Lowest for a block, then for the longest wait, and then for the fewest remaining permits."""
    is_block: bool = False
    decision: Decision | None = None
    """Is set if this limit has decided."""


def require_header_style(style: object) -> None:
    if style not in get_args(HeaderStyle):
        raise ValueError(f"headers must be ietf, x-ratelimit, both or none, not {style!r}")


def _ietf_headers(quotas: list[_Quota]) -> dict[str, str]:
    tightest: dict[str, _Quota] = {}
    for quota in quotas:
        name = quota.name.lower()
        if name not in tightest or quota.slack < tightest[name].slack:
            tightest.pop(name, None)
            tightest[name] = quota
    # The caller cannot use the other policies' permits while one of its keys is blocked.
    usages = [q for q in tightest.values() if q.is_block] or tightest.values()
    return {
        "RateLimit-Policy": ", ".join(q.policy for q in tightest.values()),
        "RateLimit": ", ".join(q.usage for q in usages if q.usage),
    }


def _x_ratelimit_headers(quotas: list[_Quota]) -> dict[str, str]:
    tightest = min(quotas, key=lambda quota: quota.slack, default=None)
    if tightest is None or tightest.decision is None:
        return {}
    return {
        "X-RateLimit-Limit": str(tightest.decision.limit),
        "X-RateLimit-Remaining": str(tightest.decision.remaining),
        "X-RateLimit-Reset": str(ceil(tightest.decision.reset_after)),
    }


def _usage_item(name: str, remaining: int, seconds: int) -> str:
    """Clients of drafts before the twelfth read `r` and `t`."""
    return f'"{name}";r={remaining};t={seconds};a={remaining};w={seconds}'


def _quotas(decision: Decision) -> list[_Quota]:
    is_block = (
        not decision.allowed and decision.cause is not None and decision.cause.type != "limit"
    )
    seconds = decision.replenish_after if decision.allowed else decision.retry_after
    if is_block and decision.source == "blocked":
        name = decision.policy
        usage = _usage_item(name, 0, ceil(seconds))
        return [_Quota(name, f'"{name}";q=0', usage, (-1, -seconds), is_block, decision)]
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
        usage = _usage_item(item.name, min(decision.remaining, _MAX_INTEGER), ceil(seconds))
        wait_rank = 1 if decision.allowed else -seconds
        slack = (-1 if is_block else 0, wait_rank, decision.remaining, item.limit)
        quotas.append(_Quota(item.name, policy, usage, slack, is_block, decision))
    return quotas
