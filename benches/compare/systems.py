"""The systems under test: how to start each, send it a check, and generate load."""

import contextlib
import http.client
import json
import os
from dataclasses import dataclass, replace
from pathlib import Path

from counts import count_events
from harness import HOST, BenchError, Cluster, Server, connect_tcp, free_ports, run

HALF_OF_THE_CORES = max(1, len(os.sched_getaffinity(0)) // 2)

# The load generator replaces the hash signs with a random number.
NUMBER = "######"
KEY = f"key-{NUMBER}"


@dataclass(frozen=True)
class Limit:
    permits: int
    seconds: int

    def __str__(self):
        return f"{self.permits}/{self.seconds}s"


@dataclass(frozen=True)
class Load:
    connections: int
    in_flight: int
    keys: int = 100_000
    # High enough that every check is granted: a denial writes nothing, and is cheaper.
    limit: Limit = Limit(1000, 60)
    # Checks per second in an open loop, or 0 for a closed loop.
    rate: int = 0
    # Whether the keys follow Zipf's law. The Rust client's load is always uniform.
    is_skewed: bool = False


def encode_command(*words):
    return f"*{len(words)}\r\n" + "".join(f"${len(str(w))}\r\n{w}\r\n" for w in words)


class RespConnection:
    def __init__(self, address):
        with connect_tcp(address, timeout=5) as connection:
            self.stream = connection.makefile("rwb")

    def call(self, request):
        self.stream.write(request.encode())
        self.stream.flush()
        return self.read_reply()

    def pipeline(self, requests: list[str]) -> list[str | list[str]]:
        """Sends the requests in one write, and returns their replies."""
        first = self.call("".join(requests))
        return [first, *(self.read_reply() for _ in requests[1:])]

    def read_reply(self):
        line = self.stream.readline().decode().strip()
        if line.startswith("*"):
            return [self.read_reply() for _ in range(int(line[1:]))]
        if line.startswith("$"):
            return self.stream.read(int(line[1:]) + 2).decode().strip()
        if not line or line.startswith("-"):
            raise BenchError(line[1:] or "the server closed the connection")
        return line[1:]


class System(Server):
    """A row of the results. A subclass implements `generate(load, seconds)`, which returns a report.

    `program` and `generator` name the entries of `programs` that run its server and its load.
    `definition`, `durability` and `transport` describe it in the results.
    """

    # The names of further programs that its server needs.
    other_programs = ()

    def warm_up(self, load, seconds):
        self.generate(load, seconds / 4)


class TcpSystem(System):
    """A system that loadgen.rs drives. A subclass has an `address`, and a `request` for one check."""

    generator = "loadgen"
    host = HOST
    protocol = "resp"
    transport = "RESP, plain TCP"
    # A reply is a grant if the element at this index has this value.
    grant_index = 0
    grant_value = 1

    def __init__(self, programs, limit):
        self.programs = programs
        self.limit = limit
        self.port, self.second_port = free_ports(2)
        self.address = f"{self.host}:{self.port}"

    def load_addresses(self):
        """Returns the addresses over which the load's connections are spread."""
        return [self.address]

    def ping(self):
        return RespConnection(self.address).call(encode_command("PING")) == "PONG"

    def connect(self):
        """Returns a function that sends one check, and returns whether it was granted."""
        connection = RespConnection(self.address)
        return lambda: connection.call(self.request())[self.grant_index] == str(self.grant_value)

    def generate(self, load, seconds, addresses=None):
        options = {
            "addresses": ",".join(addresses or self.load_addresses()),
            "protocol": self.protocol,
            "request": self.request(),
            "grant_index": self.grant_index,
            "grant_value": self.grant_value,
            "keys": load.keys,
            **({"skewed": 1} if load.is_skewed else {}),
            "threads": min(HALF_OF_THE_CORES, load.connections),
            "connections": load.connections,
            "depth": load.in_flight // load.connections,
            "rate": load.rate,
            "seconds": seconds,
        }
        command = [*self.programs[self.generator], *(f"{k}={v}" for k, v in options.items())]
        return self.measure(lambda: json.loads(run(*command, timeout=seconds + 30)))


class Quic(Cluster, System):
    name = "ratelimitd, QUIC"
    program = "ratelimitd"
    generator = "ratelimitctl"
    definition = "at most the limit in every window"
    durability = "yes: write-ahead log"
    transport = "QUIC, mutual TLS"
    nodes = 1
    replicas = 1
    load_options = ()

    def __init__(self, programs, limit):
        super().__init__(programs[self.program].parent, self.nodes, self.replicas, str(limit))
        self.programs = programs
        self.address = self.resp_addresses[0]

    def generate(self, load, seconds):
        return self.load(
            *("--connections", load.connections, "--concurrency", load.in_flight),
            *("--keys", load.keys, "--duration", f"{round(seconds * 1000)}ms"),
            *(("--rate", load.rate) if load.rate else ()),
            *self.load_options,
        )


class Leases(Quic):
    name = "ratelimitd, leases"
    transport = "QUIC, mutual TLS; most checks are decided in the client"
    load_options = ("--leases",)


class OneReplica(Quic):
    name = "ratelimitd, QUIC, 1 replica"
    nodes = 3


class ThreeReplicas(Quic):
    name = "ratelimitd, QUIC, 3 replicas"
    durability = "yes: write-ahead log on two of three nodes"
    nodes = 3
    replicas = 3


class FewQuicClients(ThreeReplicas):
    """At a light load, the handshakes of many new clients would be much of the nodes' work."""

    def generate(self, load, seconds):
        return super().generate(replace(load, connections=6), seconds)


class RedisPort(Quic, TcpSystem):
    name = "ratelimitd, Redis port"
    transport = TcpSystem.transport
    grant_value = 0
    generator = TcpSystem.generator
    generate = TcpSystem.generate

    def load_addresses(self):
        return self.resp_addresses

    def request(self):
        return encode_command("RATELIMIT", "load", KEY)


class ReplicatedRedisPort(RedisPort, ThreeReplicas):
    name = "ratelimitd, Redis port, 3 replicas"
    transport = "RESP, plain TCP; two of three checks are forwarded to their owner"


class ReplicatedHttp(Cluster, TcpSystem):
    """Our HTTP API, without an SDK. A connection's checks in flight are sent as one request."""

    name = "ratelimitd, HTTP, 3 replicas"
    program = "ratelimitd"
    protocol = "http"
    definition = Quic.definition
    durability = ThreeReplicas.durability
    transport = "JSON, plain HTTP/1.1; two of three checks are forwarded to their owner"

    def __init__(self, programs, limit):
        super().__init__(programs[self.program].parent, nodes=3, replicas=3, limit=str(limit))
        self.programs = programs

    def load_addresses(self):
        return self.http_addresses

    def request(self):
        return json.dumps({"checks": [{"policy": "load", "key": KEY}]}, separators=(",", ":"))


class Redis(TcpSystem):
    program = "redis"
    durability = "yes: `appendonly yes`, `appendfsync everysec`"

    def start(self):
        self.spawn_redis(self.host, self.port)
        self.wait_until(self.ping)

    def spawn_redis(self, host, port, *options):
        data_directory = self.directory / f"data-{port}"
        data_directory.mkdir(exist_ok=True)
        self.spawn(
            *(self.programs["redis"], "--bind", host, "--port", port, "--dir", data_directory),
            *("--appendonly", "yes", "--appendfsync", "everysec"),
            # Spare it snapshots and log rewrites, which a production server would pay for.
            *("--save", "", "--auto-aof-rewrite-percentage", 0),
            *("--io-threads", min(HALF_OF_THE_CORES, 8)),
            *options,
        )

    def count_keys(self):
        return int(RespConnection(self.address).call(encode_command("DBSIZE")))

    @contextlib.contextmanager
    def count_log_writes(self):
        """Yields a function that returns how often the append-only files were written, or None."""
        with contextlib.ExitStack() as stack:
            counters = []
            for pid in self.pids:
                files = Path(f"/proc/{pid}/fd").iterdir()
                log = next((file.name for file in files if file.resolve().suffix == ".aof"), None)
                if log is None:
                    continue
                writes = count_events([pid], "syscalls:sys_enter_write", "--filter", f"fd == {log}")
                counters.append(stack.enter_context(writes))

            def total():
                counts = [stop() for stop in counters]
                return None if None in counts else sum(counts)

            yield total


class Increx(Redis):
    name = "Redis, INCREX"
    definition = "fixed window: at most the limit until the key expires, a window after its first check"
    # The reply is the new value and the increment that was applied.
    grant_index = 1

    @staticmethod
    def arguments(limit):
        """Returns the arguments that follow the key."""
        return ["UBOUND", str(limit.permits), "EX", str(limit.seconds), "ENX"]

    def request(self):
        return encode_command("INCREX", KEY, *self.arguments(self.limit))


class IncrexWithWait(Increx):
    """A primary and two replicas. As with our three replicas, a grant waits for a second copy."""

    name = "Redis, INCREX and WAIT 1"
    durability = "yes: on the primary and one of two replicas, but a failover may promote the other"
    protocol = "resp-wait"
    transport = "RESP, plain TCP; one `WAIT` for each pipeline of checks"
    replica_hosts = [HOST, HOST]

    def start(self):
        self.spawn_redis(self.host, self.port, "--repl-diskless-sync-delay", 0)
        self.wait_until(self.ping)
        for host, port in zip(self.replica_hosts, free_ports(2)):
            self.spawn_redis(host, port, "--replicaof", self.host, self.port)
        self.wait_until(self.both_replicas_acknowledge)

    def both_replicas_acknowledge(self):
        connection = RespConnection(self.address)
        connection.call(encode_command("INCR", "probe"))
        return connection.call(encode_command("WAIT", 2, 1000)) == "2"


class IncrexWithoutWait(IncrexWithWait):
    name = "Redis, INCREX without WAIT"
    durability = "on the primary, but a failover loses what it has not sent"
    protocol = Increx.protocol
    transport = Increx.transport


class RedisScript(Redis):
    def start(self):
        super().start()
        connection = RespConnection(self.address)
        self.digest = connection.call(encode_command("SCRIPT", "LOAD", self.script))

    def request(self):
        return encode_command("EVALSHA", self.digest, 1, KEY, self.limit.permits, self.limit.seconds)


class LuaCounter(RedisScript):
    name = "Redis, Lua sliding counter"
    definition = "an estimate: this fixed window's count plus a share of the previous one's"
    script = """
        local limit, window = tonumber(ARGV[1]), tonumber(ARGV[2])
        local time = redis.call('TIME')
        local position = (time[1] + time[2] / 1e6) / window
        local index = math.floor(position)
        local key = KEYS[1] .. ':' .. index
        local counts = redis.call('MGET', key, KEYS[1] .. ':' .. (index - 1))
        if (counts[1] or 0) + (counts[2] or 0) * (1 - position + index) + 1 > limit then
            return {0}
        end
        if redis.call('INCR', key) == 1 then redis.call('EXPIRE', key, 2 * window) end
        return {1}
    """


class LuaLog(RedisScript):
    name = "Redis, Lua sliding log"
    definition = "at most the limit in every window; stores every grant in a sorted set"
    script = """
        local limit, window = tonumber(ARGV[1]), tonumber(ARGV[2])
        local time = redis.call('TIME')
        local now = time[1] * 1e6 + time[2]
        redis.call('ZREMRANGEBYSCORE', KEYS[1], 0, now - window * 1e6)
        local count = redis.call('ZCARD', KEYS[1])
        if count >= limit then return {0} end
        redis.call('ZADD', KEYS[1], now, time[1] .. ':' .. time[2] .. ':' .. count)
        redis.call('EXPIRE', KEYS[1], window + 1)
        return {1}
    """


class LuaBucket(RedisScript):
    name = "Redis, Lua token bucket"
    definition = "GCRA: a burst (here, the limit) plus the limit's rate"
    script = """
        local limit, window = tonumber(ARGV[1]), tonumber(ARGV[2]) * 1e6
        local time = redis.call('TIME')
        local now = time[1] * 1e6 + time[2]
        local full_at = math.max(tonumber(redis.call('GET', KEYS[1]) or 0), now) + window / limit
        if full_at - now > window then return {0} end
        redis.call('SET', KEYS[1], full_at, 'EX', ARGV[2] + 1)
        return {1}
    """


class ThrottleCrab(TcpSystem):
    name = "ThrottleCrab"
    program = "throttlecrab"
    definition = "GCRA: a burst (here, the limit) plus the limit's rate"
    durability = "no: memory only"

    def start(self):
        self.spawn(
            *(self.programs["throttlecrab"], "--redis", "--redis-host", HOST),
            *("--redis-port", self.port, "--store-capacity", 200_000),
            *("--max-denied-keys", 0, "--log-level", "error"),
        )
        self.wait_until(self.ping)

    def request(self):
        limit = self.limit
        return encode_command("THROTTLE", KEY, limit.permits, limit.permits, limit.seconds)


class Gubernator(TcpSystem):
    name = "Gubernator"
    program = "gubernator"
    definition = "its token bucket, which is a fixed window from the key's first check"
    durability = "no: memory only by default"
    protocol = "gubernator"
    transport = "JSON batches, plain HTTP/1.1; its gRPC port is probably faster"

    def start(self):
        grpc_address = f"{HOST}:{self.second_port}"
        gossip_address = f"{HOST}:{free_ports(1)[0]}"
        settings = {
            "GUBER_HTTP_ADDRESS": f"{HOST}:{self.port}",
            "GUBER_GRPC_ADDRESS": grpc_address,
            "GUBER_ADVERTISE_ADDRESS": grpc_address,
            # Even a single node must discover itself, or it has no peer to own the keys.
            "GUBER_MEMBERLIST_ADDRESS": gossip_address,
            "GUBER_MEMBERLIST_BIND_ADDRESS": gossip_address,
            "GUBER_MEMBERLIST_KNOWN_NODES": gossip_address,
            "GUBER_CACHE_SIZE": "200000",
            "GUBER_LOG_LEVEL": "error",
        }
        self.spawn(self.programs["gubernator"], env=settings)
        self.wait_until(lambda: self.connect(hits=0)())

    def request(self, hits=1):
        limit = {"limit": self.limit.permits, "duration": self.limit.seconds * 1000}
        return json.dumps({"name": "load", "unique_key": KEY, "hits": hits, **limit})

    def connect(self, hits=1):
        connection = http.client.HTTPConnection(HOST, self.port, timeout=5)
        body = f'{{"requests":[{self.request(hits)}]}}'.encode()

        def check():
            try:
                connection.request("POST", "/v1/GetRateLimits", body)
                response = json.load(connection.getresponse())["responses"][0]
            except (http.client.HTTPException, KeyError, ValueError) as error:
                raise BenchError(f"unexpected response: {error}") from error
            if response["error"]:
                raise BenchError(response["error"])
            return response["status"] == "UNDER_LIMIT"

        return check
