"""The client that follows the manual works against three real nodes."""

import asyncio
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from client import CHECK, DEADLINE_MS, Client, NodeError, string, varint, with_length
from manual import SRC, decode_all, table, vector_by_variant

BIN_DIR = Path(os.environ.get("RATELIMIT_BIN_DIR", SRC.parent / "target/debug"))

pytestmark = pytest.mark.anyio


@pytest.fixture(scope="module")
def anyio_backend():
    return "asyncio"


@pytest.fixture(scope="module")
def cluster():
    command = [sys.executable, Path(__file__).parents[1] / "cluster.py", "--nodes", "3"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        yield json.loads(process.stdout.readline())


@pytest.fixture
async def client(cluster):
    async with Client(cluster["quic"][0], cluster["certs"]) as client:
        await client.poll_routes()
        yield client


async def with_stable_routes(client, run):
    """Returns `run(attempt)` of an attempt during which no slot moved, as they do after a start."""
    async with asyncio.timeout(300):
        for attempt in range(100):
            while await client.poll_routes(1000) or len(set(client.owners)) < 3:
                pass
            result = await run(attempt)
            if not await client.poll_routes(1000):
                return result
    pytest.fail("the routes did not become stable")


async def test_checks_go_to_their_owners_and_exactly_the_limit_passes(client, cluster):
    async def run(attempt):
        # Each list holds eight spellings of one key. The lengths cover every padding of the hash.
        keys = [[f"ü{attempt}-{'x' * n}"] * 8 for n in range(24)]
        keys += [[f"2001:DB8:{attempt}:{n}::{host}" for host in range(8)] for n in range(8)]
        keys += [[f"10.0.{attempt}.{n}", f"::ffff:10.0.{attempt}.{n}"] * 4 for n in range(8)]
        assert {client.owners[client.slot(same[0])] for same in keys} == set(cluster["quic"])
        checks = (asyncio.gather(*(client.check("five", key) for key in same)) for same in keys)
        return await asyncio.gather(*checks)

    for decisions in await with_stable_routes(client, run):
        assert {decision["source"] for decision in decisions} == {"Owner"}
        assert sorted(d["remaining"] for d in decisions if d["allowed"]) == [0, 1, 2, 3, 4]
        assert all(d["retry_after_ms"] > 0 for d in decisions if not d["allowed"])
        causes = {(d["allowed"], d["cause"]) for d in decisions}
        assert causes == {(True, None), (False, ("Limit", "SlidingWindow", 5, 3_600_000))}


async def test_other_nodes_forward_a_check_to_the_owner(client, cluster):
    async def run(attempt):
        key = f"forwarded-{attempt}"
        owner = client.owners[client.slot(key)]
        addresses = sorted(cluster["quic"], key=lambda address: address == owner)
        return [await (await client.connection(a)).check("five", key) for a in addresses]

    decisions = [(d["source"], d["remaining"]) for d in await with_stable_routes(client, run)]
    assert decisions == [("Forwarded", 4), ("Forwarded", 3), ("Owner", 2)]


async def test_nodes_group_and_hash_the_keys_in_the_manual_as_it_says(client, cluster):
    vectors = [(row["Key"], row["Grouped key"]) for row in table("IPv6 keys")]
    for key, grouped in vectors + [(row["Key"], row["Key"]) for row in table("Routing")]:
        command = [BIN_DIR / "ratelimitctl", "inspect", "api", key, "-o", "json"]
        command += ["--endpoints", client.endpoint, "--certs", cluster["certs"]]
        inspected = json.loads(await asyncio.to_thread(subprocess.check_output, command))
        assert (inspected["key"], inspected["slot"]) == (grouped, client.slot(key))


async def test_each_golden_request_gets_the_documented_response(client):
    connection = await client.connection(client.endpoint)
    responses = {row["Name"]: row["Response"] for row in table("`RequestBody`")}
    requests = vector_by_variant("Request")

    async def send(name):
        # The vectors' deadline and time to live are too short for a busy machine.
        body = requests[name].replace(varint(200) + varint(50), varint(200) + varint(DEADLINE_MS))
        reply = await connection.exchange(body.replace(varint(500), varint(60_000)))
        return decode_all("Response", reply.read())

    for name in [
        *("Check", "Reset", "SetUsage"),
        *("SetOverride", "PatchOverride", "GetOverride", "DeleteOverride", "List"),
    ]:
        assert await send(name) == '(200,Failed(RoleRefused("admin")))', name
    assert await send("RefundOldest") == '(200,Failed(RoleRefused("node")))'
    assert await send("Settle") == "(200,Failed(UnknownReservation))"
    assert (await send("Pause")).startswith("(200,Failed(CommandRefused(")
    for name in [
        *("Peek", "Usage", "ReplicaRoutes", "Refund", "Wait", "Abandon"),
        *("Reserve", "Renew", "Settle", "Reserve", "Cancel", "Reserve", "Rollback"),
        "Charge",
    ]:
        assert re.match(rf"\(200,{responses[name]}\b", await send(name)), name


async def test_a_refund_needs_the_tag_of_its_grant(client):
    connection = await client.connection(client.endpoint)
    numbers = {row["Name"]: int(row["Number"]) for row in table("`RequestBody`")}

    async def send(name, fields):
        reply = await connection.exchange(
            varint(200) + varint(DEADLINE_MS) + varint(numbers[name]) + fields
        )
        return decode_all("Response", reply.read())

    # Some of these keys are forwarded to their owners.
    for number in range(8):
        target = varint(0) + string("api") + string(f"refund-{number}")
        granted = await send("Check", varint(1) + with_length(target + varint(1)))
        at_ms, *tag = map(
            int, re.search(r"\((\d+),\[(\d+),(\d+),(\d+),(\d+)\]\)", granted).groups()
        )
        other_tag = [byte ^ 1 for byte in tag]
        for sent, expected in [(other_tag, "RefundIgnored"), (tag, "Refunded(1)")]:
            refund = target + varint(at_ms) + bytes(sent) + varint(1)
            assert await send("Refund", refund) == f"(200,{expected})"


async def test_a_node_skips_fields_that_it_does_not_know(client):
    connection = await client.connection(client.endpoint)
    new_field = string("new")
    flags = varint(0) + varint(0)
    known_fields = varint(0) + string("api") + string("newer-client") + varint(1) + flags
    check = known_fields + new_field
    reply = await connection.exchange(
        varint(200)
        + varint(DEADLINE_MS)
        + varint(CHECK)
        + varint(2)
        + with_length(check) * 2
        + new_field
    )
    assert decode_all("Response", reply.read()).count("Ok((true,") == 2


async def test_a_stream_survives_malformed_and_expired_requests(client):
    connection = await client.connection(client.endpoint)
    for body, expected in [("07 64 7f", "(7,Failed(Malformed("), ("08 00 00 00", "(8,Failed(Dead")]:
        reply = await connection.exchange(bytes.fromhex(body))
        assert decode_all("Response", reply.read()).startswith(expected)
    assert (await connection.check("api", "survivor"))["allowed"]


async def test_the_newest_common_version_is_chosen(client):
    assert (await client.dial(client.endpoint, versions=(1, 300))).version == 1
    with pytest.raises(NodeError) as raised:
        await client.dial(client.endpoint, versions=(2, 300))
    assert decode_all("Error", *raised.value.args) == "VersionMismatch(1,1)"
