"""The settings of a client."""

import os
import ssl
from collections.abc import Callable, Iterable
from math import inf
from typing import Literal, TypeAlias, TypedDict

from ._arguments import require_seconds, require_type
from ._http import Endpoint, Tls
from ._report import Outcome

OnUnavailable: TypeAlias = Literal["raise", "allow", "deny"]
Urls: TypeAlias = str | Iterable[str] | None


class Options(TypedDict, total=False):
    """The keyword arguments of `Client` and `AsyncClient`. All of them are optional."""

    token: str | None
    """The access token that the client sends with each request.

    The default is the environment variable `RATELIMIT_TOKEN`. Pass an empty string to send no token
    even though that variable is set.
    """
    tls: ssl.SSLContext | Callable[[], ssl.SSLContext] | None
    """The TLS settings for `https` endpoints, such as your own CA or a client certificate.

    To renew a certificate, pass a function that returns the current context. The client calls it
    for each new connection, so it must not block. If it fails or returns anything else, the call
    raises `UnauthorizedError`.

    By default, the client trusts the system's CAs and presents no certificate.
    """
    timeout: float
    """How many seconds a call may take, including its retries. The default is 3.

    The value must be positive and finite. A call with `max_wait` gets this time in addition to
    `max_wait`. The time includes resolving an endpoint's name and connecting to it.
    """
    on_unavailable: OnUnavailable
    """What a check, a wait or a reservation does during an outage.

    - `"raise"`, the default, raises `UnavailableError`.
    - `"allow"` allows the request if no node answers in time, or if the nodes are overloaded. The
      call still raises an error if a node answers that the key's counts are unavailable and the
      policy fails closed.
    - `"deny"` turns every `UnavailableError` into a denial, with a `retry_after` of at least one
      second.

    A decision that is made in this way has the `source` `"degraded"`. The option does not apply to
    charges, or to errors such as a wrong token or an unknown policy.
    """
    on_outcome: Callable[[Outcome], object] | None
    """A function that receives the `Outcome` of each check, peek, wait, reservation and charge.

    Use it to record metrics. The call does not return until the function has, so the function must
    not block. It cannot be `async`. If it raises an exception, the client logs the exception and
    carries on. By default, there is no such function.
    """
    rebalance_interval: float
    """How often the client chooses which endpoint to use, in seconds. The default is 60.

    The client sends all requests to one endpoint at a time. At about this interval, it measures the
    round trip to each endpoint, and picks one of the nearest at random. This spreads your clients
    over the nodes. The value must be positive and finite.
    """
    denial_cache_size: int
    """How many denials the client remembers. The default is 0, which turns the cache off.

    When a check has been denied, the client answers identical checks from its cache for up to a
    second, with the `source` `"cached"`. A denial by a concurrency limit is never cached.

    The nodes do not see the cached denials, so these are missing from the nodes' metrics and from
    the console. If another client raises a key's limit or resets the key, this client can take up
    to a second to notice.
    """


def resolve_endpoints(urls: Urls, token: str | None, tls: Tls) -> list[Endpoint]:
    """Takes whatever the application has left out from the environment."""
    require_type("token", token, str | None, "a str")
    if tls is not None:
        require_type("tls", tls() if callable(tls) else tls, ssl.SSLContext, "an ssl.SSLContext")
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
    require_seconds(name, seconds)
    if not 0 < seconds < inf:
        raise ValueError(f"{name} must be a positive, finite number of seconds, not {seconds}")
