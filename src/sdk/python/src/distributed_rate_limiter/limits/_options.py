"""Translates a storage's URI and options into a client's arguments."""

from typing import Any
from urllib.parse import unquote, urlsplit

from limits.errors import ConfigurationError

from .._options import Options

DEFAULT_KEY_PREFIX = "LIMITS"

# These tune connections to Redis, and affect no limit. The client manages its own connections.
_IGNORED = {
    "client_name",
    "decode_responses",
    "health_check_interval",
    "implementation",
    "max_connections",
    "retry",
    "retry_on_error",
    "retry_on_timeout",
    "socket_connect_timeout",
    "socket_keepalive",
    "socket_keepalive_options",
}
_RENAMED = {"password": "token", "socket_timeout": "timeout"}


def client_arguments(uri: str, options: dict[str, Any]) -> dict[str, Any]:
    """Raises `ConfigurationError` for anything that the client cannot honour."""
    parts = urlsplit(uri)
    if parts.username or parts.path.strip("/") or parts.query:
        raise ConfigurationError(
            "the storage URI cannot have a user name, a database or a query; write "
            "drl://:TOKEN@host:port, and separate applications with the storage option key_prefix"
        )

    arguments: dict[str, Any] = {}
    scheme = "https" if parts.scheme.endswith("drls") else "http"
    if hosts := parts.netloc.rpartition("@")[2]:
        arguments["endpoints"] = [f"{scheme}://{host.strip()}" for host in hosts.split(",")]
    elif scheme == "https":
        raise ConfigurationError("drls:// needs hosts; write drl:// to use RATELIMIT_ENDPOINTS")
    if parts.password:
        arguments["token"] = unquote(parts.password)

    # What a denied hit counts depends on the remaining permits, so those must be current.
    supported = Options.__annotations__.keys() - {"denial_cache_size"}
    for name, value in options.items():
        if name in _IGNORED or value is None:
            continue
        if name not in supported and name not in _RENAMED:
            raise ConfigurationError(
                f"drl:// does not support the storage option {name!r}; remove it, or use one of "
                f"key_prefix, wrap_exceptions, {', '.join(sorted(supported))}"
            )
        arguments[_RENAMED.get(name, name)] = value
    return arguments
