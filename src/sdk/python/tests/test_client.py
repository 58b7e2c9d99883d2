import asyncio
import json
import re
import socket
import ssl
import subprocess
import sys
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, suppress
from datetime import datetime, timedelta, timezone
from http.client import HTTPConnection
from typing import Any

import anyio
import pytest
from support import (
    BURST,
    TIMEOUT,
    Cluster,
    Connect,
    eventually,
    listen,
    read_message,
    relay,
    start_cluster,
)

import distributed_rate_limiter as drl
from distributed_rate_limiter import AsyncClient, Check, Client, _core
from distributed_rate_limiter._batch import MAX_BATCH_CHECKS, MAX_CALLS_IN_FLIGHT, Batcher

REFUSING = "http://127.0.0.1:1"
GROWING_TIMEOUTS = [0.5, 2, 8, 32]
"""For a test that waits for one timeout, and starts over if a busy machine causes another."""


def stay_silent(connection: socket.socket) -> None:
    while connection.recv(65536):
        pass


def test_checks_start_no_thread(cluster: Cluster) -> None:
    code = f"""
import threading, distributed_rate_limiter as drl
drl.Client({cluster.endpoints}, timeout={TIMEOUT}).check("load", "threads")
assert threading.active_count() == 1
"""
    subprocess.run([sys.executable, "-c", code], check=True)


def test_a_forked_child_opens_its_own_connection(cluster: Cluster) -> None:
    connections: list[threading.Thread] = []  # The relay has a thread for each.

    def record(request: bytes) -> bool:
        connections.append(threading.current_thread())
        return True

    with listen(relay(cluster.endpoints[0], record)) as url:
        code = f"""
import os, distributed_rate_limiter as drl
client = drl.Client("{url}", timeout={TIMEOUT})
client.check("load", "fork")
if os.fork():
    os.wait()
client.check("load", "fork")
"""
        subprocess.run([sys.executable, "-c", code], check=True)
    parent_before, child, parent_after = connections
    assert parent_before is parent_after is not child


def test_a_forked_child_does_not_inherit_an_open_breaker(cluster: Cluster) -> None:
    """It has no thread that would probe. Nor may that thread keep the parent from exiting."""
    with listen(relay(cluster.endpoints[0], lambda request: b"child" in request)) as url:
        code = f"""
import os, distributed_rate_limiter as drl
client = drl.Client("{url}", timeout={TIMEOUT}, on_unavailable="deny")
for key in ("parent", "parent", "parent", "child"):
    assert not client.check("load", key)
if os.fork():
    assert os.wait()[1] == 0
else:
    assert client.check("load", "child")
"""
        subprocess.run([sys.executable, "-c", code], check=True, timeout=TIMEOUT)


def test_concurrent_checks_share_requests_and_fail_alone(
    connect: Connect, cluster: Cluster, key: str
) -> None:
    requests: list[bytes] = []

    def record(request: bytes) -> bool:
        requests.append(request)
        eventually(lambda: any(each.startswith(b"POST /v1/batch") for each in requests))
        return True

    def check(index: int) -> object:
        try:
            return client.check("five" if index % 8 else "missing", key).allowed
        except drl.InvalidRequestError as error:
            return error.code

    with listen(relay(cluster.endpoints[0], record)) as url, ThreadPoolExecutor(BURST) as pool:
        client = connect([url])
        outcomes = list(pool.map(check, range(BURST)))
    failures = BURST // 8
    assert outcomes[::8] == ["unknown-policy"] * failures
    assert (outcomes.count(True), outcomes.count(False)) == (5, BURST - failures - 5)
    assert len(requests) < len(outcomes)


@pytest.mark.parametrize("cost", [float("nan"), float("inf"), 1.5, -1, 2**64, None, True])
def test_an_invalid_cost_fails_alone(cluster: Cluster, key: str, cost: Any) -> None:
    async def main() -> None:
        async with AsyncClient(cluster.endpoints, timeout=TIMEOUT) as client:
            calls = (client.check("load", key, cost=each) for each in (1, 1, 1, cost))
            *valid, invalid = await asyncio.gather(*calls, return_exceptions=True)
            assert [type(outcome) for outcome in valid] == [drl.Decision] * 3
            assert isinstance(invalid, drl.InvalidRequestError)

    asyncio.run(main())


async def check_hot_key(client: AsyncClient, policy: str, key: str) -> drl.Decision:
    """Repeats a check that a busy node has shed, and so has not counted."""
    while True:
        try:
            return await client.check(policy, key)
        except drl.InvalidRequestError as error:
            if error.code != "key-overloaded":
                raise
        await asyncio.sleep(1)


def test_batches_stay_within_the_nodes_limits(cluster: Cluster, key: str) -> None:
    calls = MAX_BATCH_CHECKS + 2 * MAX_CALLS_IN_FLIGHT

    async def main() -> None:
        async with AsyncClient(cluster.endpoints, timeout=TIMEOUT) as client:
            await asyncio.gather(*(check_hot_key(client, "load", key) for _ in range(calls)))
            assert (await client.usage("load", key)).limits[0].used == calls

    asyncio.run(main())


def test_a_slow_request_does_not_block_later_checks(connect: Connect, cluster: Cluster) -> None:
    held, release = threading.Event(), threading.Event()

    def hold(request: bytes) -> bool:
        if b"slow" in request:
            held.set()
            release.wait(TIMEOUT)
        return True

    with listen(relay(cluster.endpoints[0], hold)) as url, ThreadPoolExecutor() as pool:
        client = connect([url])
        slow = pool.submit(client.check, "load", "slow")
        assert held.wait(TIMEOUT)
        assert client.check("load", "fast")
        assert not slow.done()
        release.set()
        assert slow.result()


def test_checks_below_the_bound_wait_for_neither_a_response_nor_a_timer(
    connect: Connect, monkeypatch: pytest.MonkeyPatch, cluster: Cluster
) -> None:
    requests: list[bytes] = []
    release = threading.Event()

    def hold(request: bytes) -> bool:
        requests.append(request)
        release.wait()
        return True

    monkeypatch.setattr(Batcher, "queue_time", lambda *_: 3600)
    with (
        listen(relay(cluster.endpoints[0], hold)) as url,
        ThreadPoolExecutor(MAX_CALLS_IN_FLIGHT) as pool,
    ):
        client = connect([url])
        calls: list[Future[drl.Decision]] = []
        try:
            for _ in range(MAX_CALLS_IN_FLIGHT):
                calls.append(pool.submit(client.check, "load", "k"))
                eventually(lambda: len(requests) == len(calls))
        finally:
            release.set()
        assert all(call.result() for call in calls)


def test_cancelled_calls_leak_no_task_or_connection() -> None:
    connections: list[socket.socket] = []

    def handle(connection: socket.socket) -> None:
        connections.append(connection)
        stay_silent(connection)

    async def main(url: str) -> None:
        client = AsyncClient(url, timeout=600)
        calls = [asyncio.create_task(client.check("load", "k")) for _ in range(50)]
        await asyncio.to_thread(eventually, lambda: len(connections) == 2)
        for call in calls:
            call.cancel()
        await asyncio.to_thread(eventually, lambda: all(c.fileno() < 0 for c in connections))
        assert all(call.cancelled() for call in calls)
        assert asyncio.all_tasks() == {asyncio.current_task()}
        await client.aclose()

    with listen(handle) as url:
        asyncio.run(main(url))


def test_cancelling_a_call_spares_the_rest_of_its_batch(cluster: Cluster, key: str) -> None:
    async def main() -> None:
        async with AsyncClient(cluster.endpoints, timeout=TIMEOUT) as client:
            lone, leader = (asyncio.create_task(client.check("load", "other")) for _ in range(2))
            rest = asyncio.gather(*(client.check("five", key) for _ in range(5)))
            await lone
            leader.cancel()
            assert all(await rest)

    asyncio.run(main())


def test_headers_equal_those_of_a_node(client: Client, cluster: Cluster, key: str) -> None:
    def checks(key: str) -> list[Check]:
        inline = Check("inline", key, 1, "9/1500ms")
        shared = [Check("five", key), Check("three", "vip"), Check("five", key + "b", 2)]
        return [Check("two-limits", key, 2), *shared, Check("llm", key, 0), inline]

    def without_times(value: str | None) -> str:
        return re.sub(r"(;[tw]=)\d+", r"\1", value or "")

    body = json.dumps({"checks": [check._asdict() for check in checks(key + "-node")]})
    with closing(HTTPConnection(cluster.quic[0])) as node:
        for status in (200, 429):
            node.request("POST", "/v1/check", body, {"content-type": "application/json"})
            response = node.getresponse()
            response.read()
            headers = client.check_all(checks(key)).headers()
            assert response.status == status
            assert headers["RateLimit-Policy"] == response.headers["RateLimit-Policy"]
            # The short window may have emptied in between.
            ours, theirs = (
                without_times(h["RateLimit"]).partition('"inline"')[0]
                for h in (headers, response.headers)
            )
            assert ours == theirs
            assert ("Retry-After" in headers) == (status == 429)


@pytest.mark.parametrize("kind", ["block", "pause", "block_for"])
def test_the_headers_of_a_blocked_key_equal_those_of_a_node(
    client: Client, cluster: Cluster, key: str, kind: str
) -> None:
    if kind == "block":
        client.block("login", key)
    elif kind == "pause":
        client.pause("login", key, 3600)
    else:
        assert client.check("login", key, cost=2)
        assert not client.check("login", key, cost=2)
    checks = [Check("two-limits", key), Check("login", f"{key}-other"), Check("login", key)]

    ours = client.check_all(checks).headers()
    body = json.dumps({"checks": [check._asdict() for check in checks]})
    with closing(HTTPConnection(cluster.quic[0])) as node:
        node.request("POST", "/v1/check", body, {"content-type": "application/json"})
        theirs = node.getresponse().headers
    client.unblock("login", key)

    assert ours["RateLimit-Policy"] == theirs["RateLimit-Policy"]
    for usage in (ours["RateLimit"], theirs["RateLimit"]):
        assert re.fullmatch(r'"login";r=0;t=(\d+);a=0;w=\1', usage)


def test_the_header_tells_when_more_permits_are_available(client: Client, key: str) -> None:
    result = client.check_all([Check("inline", key, 100, "10/min burst 100")])
    assert result.headers()["RateLimit"] in [f'"inline";r=0;t={s};a=0;w={s}' for s in (6, 7)]


def test_denials_are_cached_only_on_request_and_expire(
    client: Client, connect: Connect, cluster: Cluster, key: str
) -> None:
    caching = connect(cluster.endpoints, denial_cache_size=10)
    assert caching.check("three", key, cost=3)
    eventually(lambda: caching.check("three", key).source == "cached")
    assert "cached" not in {client.check("three", key).source for _ in range(3)}
    client.reset("three", key)
    eventually(lambda: caching.check("three", key))


def test_wait_waits_only_if_that_can_help(client: Client, key: str) -> None:
    assert client.check("inline", key, limit="1/300ms")
    assert client.wait("inline", key, limit="1/300ms", max_wait=TIMEOUT)
    with pytest.raises(drl.RateLimitExceededError) as denial:
        client.wait("three", "abuser", max_wait=3600)
    assert denial.value.result.decisions[0].source == "blocked"
    assert client.check("three", key, cost=3)
    with pytest.raises(drl.RateLimitExceededError):
        client.wait("three", key, max_wait=600)


def test_leaving_a_scope_keeps_the_estimate(client: Client, key: str) -> None:
    with pytest.raises(KeyError), client.reserve("tokens", key, cost=600) as scope:
        raise KeyError
    assert client.usage("tokens", key).limits[0].used == 600
    with pytest.raises(drl.UnknownReservationError):
        scope.cancel()
    with pytest.raises(drl.RateLimitExceededError, match="denied by tokens"):
        client.reserve("tokens", key, cost=600)


@pytest.mark.parametrize(
    ("seconds", "expected"),
    [(0.25, "250 ms"), (12.5, "12.5 s"), (3600, "1 h"), (321_344.09, "3 d 17 h")],
)
def test_a_denial_has_a_readable_retry_time(seconds: float, expected: str) -> None:
    error = drl.RateLimitExceededError(drl.AtomicDecision(False, seconds, ()))
    assert str(error).endswith(f"retry in {expected}")


def test_a_reservation_is_renewed_until_it_is_detached(client: Client, key: str) -> None:
    def held(key: str) -> int:
        return client.usage("streams", key).limits[1].used

    def outlives(ttl: float) -> bool:
        renewed = f"{key}-renewed-{ttl}"
        expiring = f"{key}-expiring-{ttl}"
        reservation = client.reserve("streams", renewed, ttl=ttl)
        client.reserve("streams", expiring, ttl=ttl).detach()
        eventually(lambda: held(expiring) == 0)
        with reservation:
            return held(renewed) == 1

    assert any(outlives(ttl) for ttl in GROWING_TIMEOUTS)


def test_another_client_settles_what_a_scope_has_detached(
    client: Client, connect: Connect, cluster: Cluster, key: str
) -> None:
    with client.reserve("streams", key, cost=600) as reservation:
        token = reservation.detach()
    other = connect(cluster.endpoints)
    other.settle(token, 7)
    with pytest.raises(drl.UnknownReservationError):
        other.cancel(token)
    assert [limit.used for limit in client.usage("streams", key).limits] == [7, 0]


def test_a_failed_renewal_is_reported(client: Client, key: str) -> None:
    def reported_code(ttl: float) -> str:
        errors: list[drl.RateLimiterError] = []
        job = f"{key}-{ttl}"
        with client.reserve("load", key, ttl=ttl, id=job, on_renewal_error=errors.append):
            with client.reserve("load", key, ttl=ttl, id=job):
                pass
            eventually(lambda: errors)
        return errors[0].code

    assert any(reported_code(ttl) == "unknown-reservation" for ttl in GROWING_TIMEOUTS)


def test_only_safe_requests_are_resent(connect: Connect, cluster: Cluster, key: str) -> None:
    requests: list[bytes] = []

    def lose_every_other_answer(request: bytes) -> bool:
        requests.append(request)
        return len(requests) % 2 == 0

    with listen(relay(cluster.endpoints[0], lose_every_other_answer)) as url:
        client = connect([url], token=cluster.admin_token)
        client.reserve("tokens", key, cost=600).settle(50)
        assert client.usage("tokens", key).limits[0].used == 50
        with pytest.raises(drl.UnavailableError, match="may have been counted"):
            client.reset("tokens", key)
    assert len(requests) == 7


def test_charges_share_a_connection(
    connect: Connect, cluster: Cluster, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    connections: set[threading.Thread] = set()  # The relay has a thread for each.

    def record(request: bytes) -> bool:
        connections.add(threading.current_thread())
        return True

    with listen(relay(cluster.endpoints[0], record)) as url:
        client = connect([url])
        for max_idle_time, expected in [(TIMEOUT, 1), (1e-9, 4)]:
            monkeypatch.setattr(_core, "MAX_IDLE_TIME_FOR_CHARGE", max_idle_time)
            for _ in range(3):
                client.charge("tokens", key)
            assert len(connections) == expected


def test_a_cancelled_task_still_charges(cluster: Cluster, key: str) -> None:
    async def main() -> None:
        async with AsyncClient(cluster.endpoints, timeout=TIMEOUT) as client:
            with anyio.CancelScope() as hang_up:
                hang_up.cancel()
                await client.charge("tokens", key, cost=1500)

    asyncio.run(main())
    with Client(cluster.endpoints, timeout=TIMEOUT) as client:
        assert client.usage("tokens", key).limits[0].used == 1500


def test_a_quota_resets_on_the_keys_own_day_in_its_own_zone(client: Client, key: str) -> None:
    client.set_override("monthly", key, reset_day=15, timezone="Asia/Tokyo")
    decision = client.check("monthly", key)
    [usage] = client.usage("monthly", key).limits
    client.delete_override("monthly", key, layer="permanent")

    tokyo = timezone(timedelta(hours=9))
    now_in_tokyo = datetime.now(tokyo)
    shortly_after_reset = now_in_tokyo + timedelta(seconds=decision.reset_after, minutes=30)
    assert (shortly_after_reset.day, shortly_after_reset.hour) == (15, 0)
    assert usage.definition.endswith("/calendar-month")
    assert usage.resets_at
    assert usage.resets_at.astimezone(tokyo).strftime("%d %T") == "15 00:00:00"


@pytest.mark.parametrize("field", ["tier", "reset_day", "timezone"])
def test_none_clears_one_field_of_an_override(client: Client, key: str, field: str) -> None:
    plan: dict[str, Any] = {"tier": "monthly", "reset_day": 15, "timezone": "Asia/Tokyo"}
    cleared: dict[str, Any] = {field: None}
    client.set_override("plans", key, **plan)
    change = client.set_override("plans", key, **cleared)
    client.delete_override("plans", key, layer="permanent")

    assert {name: getattr(change.override, name) for name in plan} == plan | cleared


def test_policies_are_replaced_only_if_unchanged(client: Client, key: str) -> None:
    old = client.get_policies()
    with pytest.raises(drl.InvalidRequestError, match="line 1"):
        client.put_policies("nonsense", etag=old.etag)
    text = f'{old.toml}\n[policy.p{key}]\nlimit = "7/min"\n'
    assert client.put_policies(text, etag=old.etag) != old.etag
    assert f"p{key}" in client.get_policies().toml
    with pytest.raises(drl.PoliciesChangedError):
        client.put_policies(old.toml, etag=old.etag)


def test_tls_and_tokens(
    connect: Connect, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    with start_cluster("--secure") as node:
        tls = ssl.create_default_context(cafile=f"{node.certs}/ca.pem")
        client = connect(node.endpoints, tls=tls, token=node.client_token)
        assert client.check("api-key", "sk-1")
        assert not client.check("api-key", "sk-1")
        admin = connect(node.endpoints, tls=tls, token=node.admin_token)
        admin.reset("api-key", "sk-1")
        assert admin.check("api-key", "sk-1")
        with pytest.raises(drl.UnauthorizedError, match="token"):
            connect(node.endpoints, tls=tls, token="no", on_unavailable="allow").check("api", "k")
        with pytest.raises(drl.UnauthorizedError, match="CERTIFICATE_VERIFY_FAILED"):
            connect(node.endpoints, on_unavailable="allow").check("api", "k")
        monkeypatch.setattr("random.randrange", lambda _: 0)
        assert connect([*node.endpoints, *cluster.endpoints]).check("load", "k")


@pytest.mark.parametrize(
    ("response", "error"),
    [
        (bytes.fromhex("15030300020228"), drl.UnauthorizedError),  # The alert handshake_failure.
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", drl.ProtocolError),
    ],
)
def test_a_failed_handshake_is_not_an_outage(
    connect: Connect, response: bytes, error: type[Exception]
) -> None:
    def answer(connection: socket.socket) -> None:
        connection.recv(65536)
        connection.sendall(response)
        stay_silent(connection)

    with listen(answer) as url, pytest.raises(error):
        connect([url.replace("http", "https")], on_unavailable="allow").check("api", "k")


def test_a_rejected_client_certificate_is_not_an_outage(connect: Connect, cluster: Cluster) -> None:
    server = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    server.load_cert_chain(f"{cluster.certs}/../web/node.pem", f"{cluster.certs}/../web/node.key")
    server.verify_mode = ssl.CERT_REQUIRED

    def reject(connection: socket.socket) -> None:
        with suppress(ssl.SSLError):
            server.wrap_socket(connection.dup(), server_side=True)
        stay_silent(connection)

    with listen(reject) as url:
        tls = ssl.create_default_context(cafile=f"{cluster.certs}/ca.pem")
        client = connect([url.replace("http", "https")], tls=tls, on_unavailable="allow")
        for _ in range(5):
            with pytest.raises(drl.UnauthorizedError):
                client.check("api", "k")


def test_the_environment_supplies_what_is_left_out(
    connect: Connect, cluster: Cluster, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("RATELIMIT_ENDPOINTS", raising=False)
    with pytest.raises(ValueError, match="RATELIMIT_ENDPOINTS"):
        connect(None)
    entries = ["127.0.0.1:7400", REFUSING, *cluster.endpoints]
    monkeypatch.setenv("RATELIMIT_ENDPOINTS", ", ".join(entries))
    monkeypatch.setenv("RATELIMIT_TOKEN", cluster.admin_token)
    connect(None).reset("api", key)
    with pytest.raises(drl.UnauthorizedError):
        connect(None, token="").reset("api", key)


def test_oversized_requests_are_not_sent(connect: Connect, client: Client) -> None:
    lenient = connect([REFUSING], on_unavailable="allow")
    huge = "x" * (8 << 20)
    for check, code in [
        (Check("api", huge), "key-too-long"),
        (Check("api", "€" * 86), "key-too-long"),
        (Check("api", "\ud800"), "key-not-utf8"),
        (Check(huge, "k"), "body-too-large"),
        (Check("api", "k", limit=huge), "body-too-large"),
    ]:
        for call in (lenient.check_all, lenient.reserve_all):
            with pytest.raises(drl.InvalidRequestError) as raised:
                call([check])
            assert raised.value.code == code
    with pytest.raises(drl.InvalidRequestError, match="bytes"):
        lenient.reserve("api", "k", id=huge)
    assert client.check("api", "é" * 128)


@pytest.mark.parametrize(
    ("garbage", "quoted"),
    [
        (b"-ERR unknown command\r\n", "ERR unknown"),
        (b"HTTP/1.1 200 OK\r\n\r\n<html>", "<html>"),
        (b'HTTP/1.1 200 OK\r\nContent-Length: 16\r\n\r\n{"allowed":true}', "allowed"),
        (
            b"HTTP/1.1 404 No\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n1\r\nb\r\n0\r\n\r\n",
            "'ab'",
        ),
    ],
)
def test_garbage_is_a_protocol_error(connect: Connect, garbage: bytes, quoted: str) -> None:
    def answer(connection: socket.socket) -> None:
        read_message(connection)
        connection.sendall(garbage)

    with listen(answer) as url, pytest.raises(drl.ProtocolError, match=f"{url}.*{quoted}"):
        connect([url], on_unavailable="allow").check("api", "k")


def test_a_degraded_reservation_can_be_settled(connect: Connect) -> None:
    client = connect([REFUSING], timeout=0.1, on_unavailable="allow")
    with client.reserve("api", "k") as reservation:
        assert reservation.result.decisions[0].source == "degraded"
        reservation.settle(5)
    assert reservation.detach() == ""
    client.settle("", 5)


def test_an_invalid_real_cost_still_releases_the_permit(client: Client, key: str) -> None:
    with pytest.raises(drl.InvalidRequestError), client.reserve("streams", key, cost=9) as scope:
        scope.settle(-1)
    assert [limit.used for limit in client.usage("streams", key).limits] == [9, 0]


def test_a_silent_endpoint_is_abandoned(
    connect: Connect, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("random.randrange", lambda _: 0)
    requests: list[bytes] = []

    def handle(connection: socket.socket) -> None:
        requests.append(read_message(connection))
        stay_silent(connection)

    def checks() -> list[bytes]:
        return [request for request in requests if request.startswith(b"POST")]

    def fails_over_once(url: str, timeout: float) -> bool:
        requests.clear()
        client = connect([url, *cluster.endpoints], timeout=timeout, on_unavailable="deny")
        return all(client.check("load", "k") for _ in range(2)) and len(checks()) == 1

    with listen(handle) as url:
        assert any(fails_over_once(url, timeout) for timeout in GROWING_TIMEOUTS)
