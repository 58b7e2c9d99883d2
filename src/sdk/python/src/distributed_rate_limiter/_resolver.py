"""Resolves host names in such a way that a call can stop waiting for the answer.

`getaddrinfo` cannot be interrupted, so it runs in a daemon thread, and all calls share the lookup
that is under way for a name. asyncio would use its default executor instead, which a silent name
server can fill, and for which `asyncio.run` waits.
"""

import ipaddress
import socket
import threading
from concurrent.futures import Future
from contextlib import suppress
from typing import Any

from ._fork import PerProcess

type Peer = tuple[Any, ...]
"""What `getpeername` returns."""
type Address = tuple[socket.AddressFamily, socket.SocketKind, int, str, Peer]
"""An entry of the list that `getaddrinfo` returns."""

MAX_LEFT_ADDRESSES = 16

_lookups = PerProcess(dict[tuple[str, int], Future[list[Address]]])


class AddressOrder:
    """Sends an address to the back of the line when a connection to it fails or ends in an outage.

    A node that is frozen, or cut off from its peers, still accepts connections.
    """

    def __init__(self) -> None:
        self._left: list[Peer] = []  # The latest is last.
        self.has_several = False
        """Whether the last lookup found several nodes. One may have an address in each family."""

    def leave(self, peer: Peer) -> None:
        others = [each for each in self._left if each != peer]
        self._left = [*others, peer][-MAX_LEFT_ADDRESSES:]

    def sort(self, addresses: list[Address]) -> list[Address]:
        self.has_several = len(set(addresses)) > len({family for family, *_ in addresses})
        left = self._left
        return sorted(addresses, key=lambda each: left.index(each[4]) if each[4] in left else -1)


def resolve(host: str, port: int) -> Future[list[Address]]:
    lookups = _lookups.get()
    lookup = Future[list[Address]]()
    lookup.set_running_or_notify_cancel()  # So that one caller cannot cancel it for the others.
    if (shared := lookups.setdefault((host, port), lookup)) is not lookup:
        return shared

    def look_up() -> None:
        try:
            lookup.set_result([*socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)])
        except Exception as error:
            lookup.set_exception(error)
        finally:
            del lookups[host, port]

    if not is_ip_address(host):
        with suppress(RuntimeError):  # No thread can be started, so a late answer must do.
            threading.Thread(target=look_up, name="ratelimit-resolver", daemon=True).start()
            return lookup
    look_up()
    return lookup


def is_ip_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
