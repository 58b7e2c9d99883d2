"""A client's address as a key."""

import re
from contextlib import suppress
from ipaddress import IPv6Address, IPv6Network

_WITH_PORT = re.compile(r"(\d+(?:\.\d+){3}):\d+|\[([\da-fA-F:.]+)(?:%[\w.-]*)?\](?::\d+)?")
# As on a node. Outside of these, `42::7` is more likely a pair of ids than an address.
_CLIENT_NETWORKS = [IPv6Network(each) for each in ("2000::/3", "fc00::/7", "fe80::/10")]


def without_port(address: str) -> str:
    """Drops the port from a client's address, as in `192.0.2.1:4711` or `[2001:db8::1]:4711`.

    Some load balancers write the port into `X-Forwarded-For`, and each connection has a new one.
    The middleware does this itself, so you need it only for a key that merely contains the address.
    Any other text is returned as it is.
    """
    match = _WITH_PORT.fullmatch(address)
    return match[1] or match[2] if match else address


def grouped(text: str) -> str:
    """Returns the /64 network of an IPv6 client's address, and any other text as it is.

    A client can use any address of its network. A node groups only keys that are just an address.
    """
    if text.count(":") >= 2:
        with suppress(ValueError):
            address = IPv6Address(text)
            if any(address in network for network in _CLIENT_NETWORKS):
                return str(IPv6Network((int(address), 64), strict=False))
    return text
