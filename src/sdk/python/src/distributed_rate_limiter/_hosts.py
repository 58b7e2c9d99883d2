"""What the replacements for other libraries' Redis stores share."""

import hashlib

from ._codec import MAX_KEY_SIZE

_MAX_PERMITS = 2**63 - 1


def node_key(key: str) -> str:
    """Returns `key` if a node accepts it, or else its hash. Redis accepts any key."""
    encoded = key.encode(errors="surrogatepass")
    if key.isprintable() and 0 < len(encoded) <= MAX_KEY_SIZE:
        return key
    return hashlib.sha256(encoded).hexdigest()


def clamp_permits(permits: int) -> int:
    """Lowers an astronomical limit or cost to one that a node accepts."""
    return min(permits, _MAX_PERMITS)


def sliding_window(permits: int, seconds: float) -> str:
    """Returns the inline limit of `permits` in any `seconds`."""
    return f"{clamp_permits(permits)}/{round(seconds * 1000)}ms"
