"""A client's address as a key."""

import re

_WITH_PORT = re.compile(r"(\d+(?:\.\d+){3}):\d+|\[([\da-fA-F:.]+)(?:%[\w.-]*)?\](?::\d+)?")


def without_port(address: str) -> str:
    """Drops the port from a client's address, as in `192.0.2.1:4711` or `[2001:db8::1]:4711`.

    Some load balancers write the port into `X-Forwarded-For`, and each connection has a new one.
    The middleware does this itself, so you need it only for a key that merely contains the address.
    Any other text is returned as it is.
    """
    match = _WITH_PORT.fullmatch(address)
    return match[1] or match[2] if match else address
