"""The limits that customers are sold, on our nodes and in a Redis script, with syncs of 2 ms.

Every system counts the load's window. Most add a burst limit or a monthly quota to it.
"""

import json
from typing import Any

from harness import BenchError
from syncs import SlowSyncs
from systems import (
    KEY,
    NUMBER,
    IncrexWithoutWait,
    IncrexWithWait,
    Limit,
    Load,
    RedisScript,
    ReplicatedHttp,
    ReplicatedRedisPort,
    RespConnection,
    encode_command,
)

KEYS = 5000
WINDOW = Limit(6000, 60)
# These two are fixed windows in Redis.
SECOND = Limit(100, 1)
MONTH = Limit(1_000_000, 31 * 24 * 3600)
BUCKET = f"{SECOND.permits}/s burst 200"
QUOTA = f"{MONTH.permits}/calendar-month"

CUSTOMER = f"customer-{NUMBER}"
PIPELINE = 500


def grant_every_key(address: str, command: str, keys: int, grant_value: int) -> None:
    """Sends a command for each key's number. A reply is a grant if it starts with `grant_value`."""
    commands = [command.replace(NUMBER, str(key).zfill(len(NUMBER))) for key in range(keys)]
    connection = RespConnection(address)
    for first in range(0, keys, PIPELINE):
        for reply in connection.pipeline(commands[first : first + PIPELINE]):
            if reply[0] != str(grant_value):
                raise BenchError(f"a key's first check was not granted: {reply}")


class Window(SlowSyncs, ReplicatedHttp):
    name = "ratelimitd, HTTP, one window"
    level = None
    # The key that a check has under each policy.
    keys_by_policy = {"load": KEY}

    def warm_up(self, load: Load, seconds: float) -> None:
        # The first grant under a quota is synced, and random checks would leave many keys out.
        for policy, key in self.keys_by_policy.items():
            command = encode_command("RATELIMIT", policy, key)
            address = self.resp_addresses[0]
            grant_every_key(address, command, load.keys, ReplicatedRedisPort.grant_value)
        super().warm_up(load, seconds)


class Plan(Window):
    name = "ratelimitd, HTTP, plan"
    definition = "a token bucket, a sliding window and a calendar quota for each key"

    def __init__(self, programs: dict[str, Any], window: Limit) -> None:
        super().__init__(programs, window)
        self.policy = f'limits = ["{BUCKET}", "{window}", "{QUOTA}"]'


class UnsyncedPlan(Plan):
    name = "ratelimitd, HTTP, plan with `process`"
    level = "process"


class UserAndCustomer(Window):
    """The atomic check of the SaaS example in the Python SDK."""

    name = "ratelimitd, HTTP, user and customer"
    definition = "a user's sliding window and a customer's calendar quota, both or neither"
    transport = "JSON, plain HTTP/1.1; two keys in each check, of which two thirds are forwarded"
    keys_by_policy = {"load": KEY, "quota": CUSTOMER}

    def __init__(self, programs: dict[str, Any], window: Limit) -> None:
        super().__init__(programs, window)
        self.policy += f'\n[policy.quota]\nlimit = "{QUOTA}"'

    def request(self) -> str:
        checks = [{"policy": policy, "key": key} for policy, key in self.keys_by_policy.items()]
        # Middleware always sends an id of this length, in case a key has a concurrency limit.
        body = {"checks": checks, "reservation_id": NUMBER.rjust(32, "0")}
        return json.dumps(body, separators=(",", ":"))


class LuaPlan(SlowSyncs, RedisScript, IncrexWithWait):
    name = "Redis, Lua plan and WAIT 1"
    definition = "a fixed window for each limit, from its first check; all are counted or none"
    grant_index = 0
    # ARGV has the permits and the seconds of each key.
    script = """
        local counts = redis.call('MGET', unpack(KEYS))
        for i = 1, #KEYS do
            if tonumber(counts[i] or 0) >= tonumber(ARGV[2 * i - 1]) then return {0} end
        end
        for i = 1, #KEYS do
            if redis.call('INCR', KEYS[i]) == 1 then redis.call('EXPIRE', KEYS[i], ARGV[2 * i]) end
        end
        return {1}
    """

    def limits_by_key(self) -> dict[str, Limit]:
        return {f"{KEY}:s": SECOND, f"{KEY}:min": self.limit, f"{KEY}:month": MONTH}

    def request(self) -> str:
        limits = self.limits_by_key()
        numbers = [number for limit in limits.values() for number in (limit.permits, limit.seconds)]
        return encode_command("EVALSHA", self.digest, len(limits), *limits.keys(), *numbers)

    def warm_up(self, load: Load, seconds: float) -> None:
        grant_every_key(self.address, self.request(), load.keys, self.grant_value)
        super().warm_up(load, seconds)


class LuaPlanWithoutWait(LuaPlan, IncrexWithoutWait):
    name = "Redis, Lua plan without WAIT"


class LuaUserAndCustomer(LuaPlan):
    name = "Redis, Lua user and customer and WAIT 1"

    def limits_by_key(self) -> dict[str, Limit]:
        return {KEY: self.limit, CUSTOMER: MONTH}


class LuaUserAndCustomerWithoutWait(LuaUserAndCustomer, IncrexWithoutWait):
    name = "Redis, Lua user and customer without WAIT"


# The results divide the first system of each pair by the second.
PAIRS = [
    (Plan, Window),
    (Plan, UnsyncedPlan),
    (Plan, LuaPlan),
    (Plan, LuaPlanWithoutWait),
    (UserAndCustomer, Window),
    (UserAndCustomer, LuaUserAndCustomer),
    (UserAndCustomer, LuaUserAndCustomerWithoutWait),
]
SYSTEMS = [
    Window,
    Plan,
    UnsyncedPlan,
    LuaPlan,
    LuaPlanWithoutWait,
    UserAndCustomer,
    LuaUserAndCustomer,
    LuaUserAndCustomerWithoutWait,
]
