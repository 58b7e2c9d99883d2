"""A QUIC client that routes checks to their owners, following src/docs/reference/quic.md.

It exists to test that page, and so does not retry, reconnect or keep idle connections alive.
"""

import asyncio
import contextlib
import io
import ipaddress
import itertools
import re

from aioquic.asyncio import connect
from aioquic.quic.configuration import QuicConfiguration
from cryptography.x509 import NameOID

CHECK, REPLICA_ROUTES = 0, 22
FAILED = 4
# No slow machine reaches this, and the node still responds before `exchange` gives up.
DEADLINE_MS = 50_000
SOURCES = ["Owner", "Forwarded", "Cached", "Degraded", "Unlimited", "Blocked"]
CAUSES = ["Limit", "AdminBlock", "PolicyBlock", "BlockFor", "Pause", "Reserved"]
# The name of each variant of `RawLimit`, and how many numbers it has.
LIMITS = [("SlidingWindow", 2), ("TokenBucket", 3), ("CalendarQuota", 2), ("Concurrency", 1)]
IPV4_IN_IPV6 = [ipaddress.ip_network(n) for n in ("::ffff:0:0/96", "64:ff9b::/96")]
GROUPED = [ipaddress.ip_network(n) for n in ("2000::/3", "fc00::/7", "fe80::/10")]
IPV6_KEY = re.compile(r"(\[)?([\da-fA-F:.]+)(?:%[\w.-]*)?(?(1)\])(/\d+)?", re.ASCII)


class NodeError(Exception):
    """An `Error` from a node. The argument is its encoding."""


def varint(n):
    return bytes([n]) if n < 0x80 else bytes([n & 0x7F | 0x80]) + varint(n >> 7)


def with_length(data):
    return varint(len(data)) + data


def string(text):
    return with_length(text.encode())


def frame(body):
    return len(body).to_bytes(4, "little") + body


class Reader(io.BytesIO):
    def is_empty(self):
        return self.tell() == len(self.getvalue())

    def varint(self):
        [byte] = self.read(1)
        return byte if byte < 0x80 else byte & 0x7F | self.varint() << 7

    def string(self):
        return self.read(self.varint()).decode()

    def list(self, read_item):
        return [read_item() for _ in range(self.varint())]

    def option(self, read_item):
        return read_item() if self.varint() else None

    def extensible(self):
        """A reader of the next value. Whatever is left unread of it is skipped."""
        return Reader(self.read(self.varint()))

    def raise_if(self, failed):
        if failed:
            raise NodeError(with_length(self.extensible().read()))


def read_cause(reader):
    """A `DenialCause` as a tuple, such as `("Pause",)` or `("Limit", "Concurrency", 8)`."""
    cause = CAUSES[reader.varint()]
    if cause not in ("Limit", "Reserved"):
        return (cause,)
    kind, numbers = LIMITS[reader.varint()]
    return (cause, kind, *(reader.varint() for _ in range(numbers)))


def siphash13(secret, data):
    """SipHash-1-3 with 128-bit output, as a little-endian integer."""
    mask = 2**64 - 1
    k0, k1 = (int.from_bytes(half, "little") for half in (secret[:8], secret[8:]))
    v = [k0 ^ 0x736F6D6570736575, k1 ^ 0x646F72616E646F6D ^ 0xEE]
    v += [k0 ^ 0x6C7967656E657261, k1 ^ 0x7465646279746573]

    def rounds(count):
        steps = [(0, 1, 13, 32), (2, 3, 16, 0), (0, 3, 21, 0), (2, 1, 17, 32)]
        for a, b, b_bits, a_bits in steps * count:
            v[a] = (v[a] + v[b]) & mask
            v[b] = (v[b] << b_bits | v[b] >> 64 - b_bits) & mask ^ v[a]
            v[a] = (v[a] << a_bits | v[a] >> 64 - a_bits) & mask
        return v[0] ^ v[1] ^ v[2] ^ v[3]

    padded = data + bytes(7 - len(data) % 8) + bytes([len(data) % 256])
    for start in range(0, len(padded), 8):
        word = int.from_bytes(padded[start : start + 8], "little")
        v[3] ^= word
        rounds(1)
        v[0] ^= word
    v[2] ^= 0xEE
    low = rounds(3)
    v[1] ^= 0xDD
    return rounds(3) << 64 | low


def group(key, ipv6_prefix):
    match = IPV6_KEY.fullmatch(key)
    try:
        network = ipaddress.IPv6Network(match[2] + (match[3] or "") if match else "", strict=False)
    except ValueError:
        return key
    if any(map(network.subnet_of, IPV4_IN_IPV6)):
        address = network.network_address.packed[12:]
        network = ipaddress.IPv4Network((address, network.prefixlen - 96))
    elif any(map(network.subnet_of, GROUPED)):
        network = network.supernet(new_prefix=min(network.prefixlen, ipv6_prefix))
    else:
        return key
    return str(network.network_address if network.num_addresses == 1 else network)


class Connection:
    """One stream to one node, with one request in flight at a time."""

    def __init__(self, reader, writer):
        self.reader, self.writer = reader, writer
        self.ids, self.lock = itertools.count(), asyncio.Lock()

    async def exchange(self, body):
        async with self.lock, asyncio.timeout(60):
            self.writer.write(frame(body))
            length = int.from_bytes(await self.reader.readexactly(4), "little")
            return Reader(await self.reader.readexactly(length))

    async def hello(self, oldest, newest):
        reply = await self.exchange(varint(oldest) + varint(newest) + string("test-client"))
        reply.raise_if(reply.varint() == 1)
        welcome = reply.extensible()
        self.version, self.node, self.cluster, self.slot_count = (
            welcome.varint() for _ in range(4)
        )
        self.key_secret = welcome.read(16)

    async def request(self, body, deadline_ms=DEADLINE_MS):
        request_id = next(self.ids)
        reply = await self.exchange(varint(request_id) + varint(deadline_ms) + body)
        assert reply.varint() == request_id
        reply.raise_if(reply.varint() == FAILED)
        return reply

    async def check(self, policy, key, cost=1):
        check = varint(0) + string(policy) + string(key) + varint(cost)
        reply = await self.request(varint(CHECK) + varint(1) + with_length(check))
        assert reply.varint() == 1
        reply.raise_if(reply.varint() == 1)
        fields = (
            "allowed shadow_denied limit window_ms remaining "
            "reset_after_ms replenish_after_ms retry_after_ms"
        )
        decision = reply.extensible()
        numbers = {field: decision.varint() for field in fields.split()}
        source = SOURCES[decision.varint()]
        _receipt = decision.option(lambda: (decision.varint(), decision.read(4)))
        cause = decision.option(lambda: read_cause(decision.extensible()))
        return numbers | {"source": source, "cause": cause}


class Client(contextlib.AsyncExitStack):
    """Call `poll_routes` before the first check. Leaving the context closes all connections."""

    def __init__(self, endpoint, certs):
        super().__init__()
        self.endpoint, self.certs, self.tag = endpoint, certs, None
        self.connections, self.lock = {}, asyncio.Lock()

    async def dial(self, address, versions=(1, 1)):
        host, port = address.rsplit(":", 1)
        config = QuicConfiguration(
            alpn_protocols=["ratelimit-client/1"], server_name=host.strip("[]")
        )
        config.load_verify_locations(f"{self.certs}/ca.pem")
        config.load_cert_chain(f"{self.certs}/client.pem", f"{self.certs}/client.key")
        connecting = connect(config.server_name, int(port), configuration=config)
        quic = await self.enter_async_context(connecting)
        # aioquic has no public accessor for the certificate that it verified.
        subject = quic._quic.tls._peer_certificate.subject
        units = subject.get_attributes_for_oid(NameOID.ORGANIZATIONAL_UNIT_NAME)
        if [unit.value for unit in units] != ["node"]:
            raise ConnectionError(f"the certificate of {address} does not have the role node")
        connection = Connection(*await quic.create_stream())
        self.callback(connection.writer.close)
        await connection.hello(*versions)
        return connection

    async def connection(self, address):
        async with self.lock:
            if address not in self.connections:
                connection = await self.dial(address)
                if connection.cluster != self.connections.get(self.endpoint, connection).cluster:
                    raise ConnectionError(f"{address} belongs to another cluster")
                self.connections[address] = connection
            return self.connections[address]

    async def poll_routes(self, deadline_ms=DEADLINE_MS):
        """Waits until the routes change or the deadline is near. Returns whether they changed."""
        endpoint, known = await self.connection(self.endpoint), self.tag
        known_tag = varint(0) if known is None else varint(1) + varint(known)
        reply = await endpoint.request(varint(REPLICA_ROUTES) + known_tag, deadline_ms)
        routes = reply.extensible()
        self.tag, _policies, [self.ipv6_prefix] = routes.varint(), routes.varint(), routes.read(1)
        nodes = [(node.varint(), node.string()) for node in routes.list(routes.extensible)]
        sets = routes.list(lambda: [routes.option(routes.varint) for _ in range(3)])
        runs = routes.list(lambda: (routes.varint(), routes.varint()))
        owners = [self.endpoint if owner is None else nodes[owner][1] for owner, _, _ in sets]
        self.owners = [owners[index] for length, index in runs for _ in range(length)]
        assert len(self.owners) == endpoint.slot_count
        return self.tag != known

    def slot(self, key):
        secret = self.connections[self.endpoint].key_secret
        return siphash13(secret, group(key, self.ipv6_prefix).encode()) >> 116

    async def check(self, policy, key, cost=1):
        owner = await self.connection(self.owners[self.slot(key)])
        return await owner.check(policy, key, cost)
