"""TCP keepalive, by which a waiter notices that its node's machine has gone."""

import socket
from contextlib import suppress

# A dead connection fails after 15 + 3 * 5 seconds. Each platform has only some of these options.
_TCP_OPTIONS = {"TCP_KEEPIDLE": 15, "TCP_KEEPALIVE": 15, "TCP_KEEPCNT": 3, "TCP_KEEPINTVL": 5}


def enable_keepalive(connection: socket.socket | None) -> None:
    """Does nothing if the connection is already closed."""
    if connection is None:
        return
    with suppress(OSError):
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in _TCP_OPTIONS.items():
            if hasattr(socket, name):
                connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
