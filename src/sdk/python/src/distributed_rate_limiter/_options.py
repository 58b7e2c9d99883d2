"""The settings of a client."""

import os
import ssl
from collections.abc import Callable, Iterable
from math import inf
from typing import Literal, TypeAlias, TypedDict

from ._http import Endpoint
from ._report import Outcome

OnUnavailable: TypeAlias = Literal["raise", "allow", "deny"]
Urls: TypeAlias = str | Iterable[str] | None


class Options(TypedDict, total=False):
    """The keyword arguments of `Client` and `AsyncClient`."""

    token: str | None
    """The bearer token. The default is `$RATELIMIT_TOKEN`, and "" sends none."""
    tls: ssl.SSLContext | None
    """The CA and client certificate for https endpoints. The default trusts the system's CAs."""
    timeout: float
    """The seconds that a call may take, including retries. The default is 3."""
    on_unavailable: OnUnavailable
    """What checks and reservations do in an outage: "raise" (the default), "allow" or "deny".

    "allow" never overrides a policy that fails closed.
    """
    on_outcome: Callable[[Outcome], object] | None
    """Called after each check, reservation and charge. It must not block or be `async`."""
    rebalance_interval: float
    """After about this many seconds, the client chooses its endpoint again. The default is 60."""
    denial_cache_size: int
    """How many denials to repeat without asking a node, each for a second at most.

    The default is 0, because the nodes' metrics and recent denials leave out the repeated ones.
    """


def resolve_endpoints(urls: Urls, token: str | None, tls: ssl.SSLContext | None) -> list[Endpoint]:
    """Takes whatever the application has left out from the environment."""
    if urls is None:
        # Entries without a scheme are QUIC addresses, for ratelimitctl.
        entries = os.environ.get("RATELIMIT_ENDPOINTS", "").split(",")
        urls = [entry.strip() for entry in entries if "://" in entry]
    if token is None:
        token = os.environ.get("RATELIMIT_TOKEN", "").strip()
    if isinstance(urls, str):
        urls = [url.strip() for url in urls.split(",") if url.strip()]
    endpoints = [Endpoint(url, token, tls) for url in urls]
    if not endpoints:
        raise ValueError(
            "the client has no endpoints: pass them, or add a URL such as http://127.0.0.1:7480"
            " to the comma-separated list in RATELIMIT_ENDPOINTS"
        )
    return endpoints


def require_duration(name: str, seconds: float) -> None:
    if not 0 < seconds < inf:
        raise ValueError(f"{name} must be a positive, finite number of seconds, not {seconds}")
