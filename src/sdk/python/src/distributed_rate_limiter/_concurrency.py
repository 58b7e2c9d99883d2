"""Which policies have concurrency limits, as far as a client has seen."""

from collections.abc import Sequence

from ._types import Check, Decision


class ConcurrencyHints:
    """Saves middleware the requests that a node would refuse. A wrong hint costs only time.

    Its size is bounded by the application's rules, since it holds no keys. It uses only atomic
    operations: a lock could be held during a fork.
    """

    def __init__(self) -> None:
        self._policies: set[str] = set()
        self._ttls: dict[frozenset[str], float] = {}

    def suggest_reservation(self, checks: Sequence[Check]) -> bool:
        return any(check.policy in self._policies for check in checks)

    def learn(self, decisions: Sequence[Decision]) -> None:
        limited = {decision.policy for decision in decisions if has_concurrency_limit(decision)}
        seen = {decision.policy for decision in decisions if _shows_limits(decision)}
        self._policies -= seen - limited
        self._policies |= limited

    def ttl(self, checks: Sequence[Check]) -> float | None:
        """Returns a time to live that is within the `max_ttl` of all these policies."""
        return self._ttls.get(_policies_of(checks))

    def learn_ttl(self, checks: Sequence[Check], ttl: float) -> None:
        self._ttls[_policies_of(checks)] = ttl


def has_concurrency_limit(decision: Decision) -> bool:
    windows = [limit.window for limit in decision.limits] or [decision.window]
    return decision.has_counts and 0 in windows


def _shows_limits(decision: Decision) -> bool:
    return decision.has_counts or decision.source == "unlimited"


def _policies_of(checks: Sequence[Check]) -> frozenset[str]:
    return frozenset(check.policy for check in checks)
