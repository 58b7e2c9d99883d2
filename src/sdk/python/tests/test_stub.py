"""Behaviour that needs a controlled clock, or responses that a node does not give on demand."""

import asyncio
import errno
import json
import socket
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import Any
from unittest.mock import patch

import pytest
from support import TIMEOUT, Connect, eventually, listen, read_message

import distributed_rate_limiter as drl
from distributed_rate_limiter._admission import Admission
from distributed_rate_limiter._async_transport import AsyncTransport
from distributed_rate_limiter._batch import Attempt
from distributed_rate_limiter._connection_limit import MAX_CONNECTIONS, ConnectionLimits, Slot
from distributed_rate_limiter._core import Core
from distributed_rate_limiter._http import AttemptFailed, Endpoint, Request, Response
from distributed_rate_limiter._operation import Operation, Turn
from distributed_rate_limiter._reservation import DEFAULT_MAX_HOLD, ReservationState


@dataclass
class Clock:
    now: float = 100

    def answer[T](self, operation: Operation[T], response: Response, *, delay: float) -> T:
        """Runs an operation whose only request is answered after `delay` seconds."""
        next(operation)
        self.now += delay
        with pytest.raises(StopIteration) as stop:
            operation.send(response)
        result: T = stop.value.value
        return result


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    modules = ("balancer", "core", "cache", "http", "report", "reservation", "retry", "wait_queue")
    for module in (*modules, "connection_limit"):
        monkeypatch.setattr(f"distributed_rate_limiter._{module}.monotonic", lambda: clock.now)
    return clock


def result(allowed: bool, window_ms: int = 0) -> dict[str, Any]:
    outcome = {"allowed": allowed, "retry_after_ms": 0 if allowed else 30_000}
    counts = {"limit": 2, "window_ms": window_ms, "remaining": 0, "reset_after_ms": 60_000}
    decision = {
        "policy": "p",
        "source": "owner",
        "replenish_after_ms": 30_000,
        "shadow_denied": False,
        **outcome,
        **counts,
    }
    return {**outcome, "decisions": [decision]}


RESERVED = {**result(True), "reservation": "token", "ttl_ms": 60_000}


def stub(respond: Callable[[bytes], object]) -> Callable[[socket.socket], None]:
    """Answers each request with the JSON that `respond` returns, or with 204 for None."""

    def handle(connection: socket.socket) -> None:
        while request := read_message(connection):
            fields = respond(request)
            status, body = (204, "") if fields is None else (200, json.dumps(fields))
            head = f"HTTP/1.1 {status} OK\r\nContent-Length: {len(body)}\r\n\r\n"
            connection.sendall((head + body).encode())

    return handle


def test_a_cause_says_that_only_the_tolerance_was_left(connect: Connect) -> None:
    denied = result(False)
    denied["decisions"][0]["cause"] = {"type": "limit", "limit": "100/min", "tolerance": True}
    with listen(stub(lambda _: denied)) as url:
        decision = connect([url]).check("p", "k")
    assert decision.cause == drl.DenialCause("limit", "100/min", tolerance=True)


def test_the_time_to_live_of_a_waiter_starts_at_a_renewal(clock: Clock) -> None:
    state = ReservationState(Core("http://node"), [("p", "k")], 30, 60, None, None, max_wait=600)
    opening = state.open()
    next(opening)
    clock.now += 500
    opening.send(Response(201, RESERVED))
    with pytest.raises(StopIteration):
        opening.send(Response(204, None))

    clock.now += 26
    assert state.tick()
    clock.now += 1
    assert not state.tick()


def test_waiters_outlast_many_connections_and_open_no_breaker(clock: Clock) -> None:
    core = Core("http://node")
    waiters = [core.wait(drl.Check("p", "k"), 600) for _ in range(4)]
    with closing(core.channel), patch("distributed_rate_limiter._balancer._probe"):
        for seconds_left in range(600, 0, -60):
            for attempt in map(next, waiters):
                assert isinstance(attempt, Attempt)
                sent = attempt.endpoint.encode(attempt.request, attempt.deadline)
                waited = f"&waited_ms={(600 - seconds_left) * 1000}" if seconds_left < 600 else ""
                assert f"timeout_ms=2400&wait_ms={seconds_left * 1000}{waited} ".encode() in sent
            clock.now += 60
            for waiter in waiters:
                waiter.send(AttemptFailed(ConnectionResetError(), sent=True))
            assert not core.channel.is_down()


def test_waiters_that_are_held_back_keep_their_order(clock: Clock) -> None:
    core = Core("http://node")
    waiters = [core.wait(drl.Check("p", "k"), 600) for _ in range(7)]
    turns = [step for step in map(next, waiters) if isinstance(step, Turn)]
    waiters[4].close()
    assert [turn.ready.done() for turn in turns] == [False, False, False]
    waiters[2].close()
    assert [turn.ready.done() for turn in turns] == [False, True, False]

    clock.now += 7
    attempt = next(waiters[5])
    assert isinstance(attempt, Attempt)
    assert b"&waited_ms=7000 " in attempt.endpoint.encode(attempt.request, attempt.deadline)


def test_a_degraded_grant_is_cancelled_and_ends_the_polling(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("distributed_rate_limiter._wait_queue.MAX_CONNECTIONS", 0)
    owned = result(True)["decisions"][0]
    degraded = {**RESERVED, "decisions": [owned, {**owned, "source": "degraded"}]}
    methods = []

    def respond(request: bytes) -> object:
        methods.append(request.split()[0])
        return degraded if request.startswith(b"POST /v1/reservations") else None

    with listen(stub(respond)) as url:
        client = connect([url])
        reservation = client.reserve_all([("p", "healthy"), ("p", "down")], max_wait=1)
        assert methods == [b"POST", b"DELETE", b"POST"]
        reservation.cancel()


@pytest.mark.parametrize("connections", [0, 1], ids=["polling", "connected"])
def test_a_waiter_is_resent_twice_after_an_internal_error(
    connect: Connect, monkeypatch: pytest.MonkeyPatch, connections: int
) -> None:
    monkeypatch.setattr("distributed_rate_limiter._wait_queue.MAX_CONNECTIONS", connections)
    body = json.dumps({"code": "internal", "detail": "a bug", "may_have_counted": True})
    requests = []

    def handle(connection: socket.socket) -> None:
        while request := read_message(connection):
            requests.append(request)
            head = f"HTTP/1.1 500 Error\r\nContent-Length: {len(body)}\r\n\r\n"
            connection.sendall((head + body).encode())

    with listen(handle) as url, pytest.raises(drl.UnavailableError) as error:
        connect([url], on_unavailable="allow").wait("p", "k", max_wait=3)
    assert (error.value.code, error.value.may_have_counted) == ("internal", True)
    assert len(requests) == 3


def test_a_polling_waiter_outlasts_the_refusals_of_a_hot_key(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("distributed_rate_limiter._wait_queue.MAX_CONNECTIONS", 0)
    refusal = (409, {"code": "key-overloaded", "detail": "hot", "may_have_counted": False})
    responses = iter([refusal, refusal, (200, result(True))])

    def handle(connection: socket.socket) -> None:
        while read_message(connection):
            status, fields = next(responses)
            body = json.dumps(fields)
            head = f"HTTP/1.1 {status} Status\r\nContent-Length: {len(body)}\r\n\r\n"
            connection.sendall((head + body).encode())

    with listen(handle) as url:
        assert connect([url]).wait("p", "k", max_wait=60).source == "owner"


def test_the_time_to_live_counts_from_before_each_request(clock: Clock) -> None:
    errors: list[drl.RateLimiterError] = []
    state = ReservationState(Core("http://node"), [("p", "k")], 30, 3600, None, errors.append)
    clock.answer(state.open(), Response(201, RESERVED), delay=2)
    assert state.time_to_tick() == 8
    clock.now = 110
    assert state.tick()
    clock.answer(state.keep_alive(), Response(204, None), delay=2)
    ticks = []
    while not errors:
        clock.now += state.time_to_tick()
        ticks.append((clock.now, state.tick()))
    assert ticks == [(120, True), (130, True), (137, False)]
    # A late success does not undo the loss.
    clock.answer(state.keep_alive(), Response(204, None), delay=0)
    assert errors == [state.renewal_error]


def test_reaching_max_hold_is_reported_as_a_loss(clock: Clock) -> None:
    errors: list[drl.RateLimiterError] = []
    state = ReservationState(Core("http://node"), [("p", "k")], 30, 5, None, errors.append)
    clock.answer(state.open(), Response(201, RESERVED), delay=0)
    assert state.time_to_tick() == 5
    clock.now += 5
    assert not state.tick()
    assert [type(error) for error in errors] == [drl.UnknownReservationError]


def test_middleware_renews_a_permit_for_as_long_as_it_takes(clock: Clock) -> None:
    core = Core("http://node")
    admission = Admission(core, [drl.Check("p", "k")])
    clock.answer(admission.open(), Response(200, {**RESERVED, "ttl_ms": 30_000}), delay=0)
    assert admission.time_to_tick() == 10
    while clock.now < 2 * DEFAULT_MAX_HOLD:
        clock.now += admission.time_to_tick()
        assert admission.tick()
        clock.answer(admission.keep_alive(), Response(204, None), delay=0)


def fill_connections(attempt: Attempt) -> tuple[ConnectionLimits, Slot]:
    """Returns limits without room at the attempt's endpoint, and one of the slots in use."""
    limits = ConnectionLimits()
    for _ in range(MAX_CONNECTIONS):
        slot = limits.slot_for(attempt)
        assert not list(slot.acquire())
    return limits, slot


@pytest.mark.parametrize(("status", "ending"), [(429, drl.UnavailableError), (503, StopIteration)])
def test_a_queued_call_fails_open_only_if_the_node_decides_nothing(
    clock: Clock, status: int, ending: type[Exception]
) -> None:
    call = Core("http://node", on_unavailable="allow").check(drl.Check("p", "k"))
    attempt = next(call)
    assert isinstance(attempt, Attempt)
    limits, busy = fill_connections(attempt)
    queued = limits.slot_for(attempt).acquire()
    next(queued)
    busy.record_responses([Response(status, None)])
    clock.now += 3
    with pytest.raises(AttemptFailed) as failure:
        next(queued)
    with pytest.raises(ending):
        call.send(failure.value)


def test_a_call_that_left_the_queue_with_little_time_does_not_fail_open(clock: Clock) -> None:
    call = Core("http://node", on_unavailable="allow").check(drl.Check("p", "k"))
    attempt = next(call)
    assert isinstance(attempt, Attempt)
    limits, busy = fill_connections(attempt)
    slot = limits.slot_for(attempt)
    queued = slot.acquire()
    next(queued)
    busy.record_responses([Response(429, None)])
    busy.release()
    assert next(queued, None) is None

    clock.now += 3
    failure = AttemptFailed(TimeoutError(), sent=True)
    slot.record_failure(failure)
    with pytest.raises(drl.UnavailableError):
        call.send(failure)


@pytest.mark.parametrize("name", ["renew", "settle", "cancel", "charge"])
def test_an_urgent_call_goes_first_and_is_not_shed(clock: Clock, name: str) -> None:
    core = Core("http://node")
    state = ReservationState.from_token(core, "token")
    calls: dict[str, Operation[object]] = {
        "renew": state.renew(),
        "settle": state.settle([1]),
        "cancel": state.cancel(),
        "charge": core.charge_all([drl.Check("p", "k")]),
    }
    attempt = next(calls[name])
    assert isinstance(attempt, Attempt)
    ordinary = Attempt(attempt.endpoint, Request("GET", "/"), attempt.deadline)
    limits, busy = fill_connections(ordinary)
    next(limits.slot_for(ordinary).acquire())

    urgent = limits.slot_for(attempt).acquire()
    for _ in range(3):
        next(urgent)
        clock.now += 3
        busy.record_responses([Response(200, None)])
    busy.release()
    assert not list(urgent)
    assert attempt.deadline == clock.now + 3


def test_a_lasting_failure_is_logged_once_a_minute(
    clock: Clock, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    core = Core("http://node", on_unavailable="deny")
    problem = {"code": "counts-unavailable", "detail": "no quorum", "may_have_counted": False}
    for _ in range(7):
        clock.answer(core.check(drl.Check("p", "k")), Response(503, problem), delay=10)
        clock.answer(core.check(drl.Check("other", "k")), Response(200, result(True)), delay=0)
    clock.answer(core.check(drl.Check("p", "k")), Response(200, result(True)), delay=0)
    warning = "rate limiter check failed for 'p': counts-unavailable: no quorum"
    repeated = f"{warning} (5 suppressed since the last warning)"
    assert caplog.messages == [warning, repeated, "rate limiter recovered"]


def test_a_loss_is_reported_while_the_renewal_hangs(connect: Connect) -> None:
    release = threading.Event()

    def respond(request: bytes) -> object:
        if b"/renew" in request:
            release.wait(2 * TIMEOUT)
        return RESERVED if request.startswith(b"POST /v1/reservations?") else None

    errors: list[drl.RateLimiterError] = []
    earlier_threads = set(threading.enumerate())
    with listen(stub(respond)) as url:
        client = connect([url], timeout=3600)
        with client.reserve("p", "k", ttl=0.6, on_renewal_error=errors.append) as reservation:
            eventually(lambda: errors)
            assert isinstance(reservation.renewal_error, drl.UnknownReservationError)
            assert [error.code for error in errors] == ["reservation-expired"]
        new_threads = set(threading.enumerate()) - earlier_threads
        renewals = [thread for thread in new_threads if "renewal" in thread.name]
        release.set()
        for thread in renewals:
            thread.join()


def test_a_denial_is_cached_for_a_second_and_keeps_its_retry_time(clock: Clock) -> None:
    core = Core("http://node", denial_cache_size=10)
    checks = [drl.Check("p", "k")]
    denial = Response(429, {**result(False, 60_000), "code": "denied"})
    clock.answer(core.check_all(checks), denial, delay=0.25)
    clock.now += 0.5
    with pytest.raises(StopIteration) as cached:
        next(core.check_all(checks))
    assert cached.value.value.retry_after == 29.5
    clock.now += 0.25
    assert clock.answer(core.check_all(checks), denial, delay=0).decisions[0].source == "owner"


def test_a_concurrency_denial_has_no_window_and_is_not_cached(clock: Clock) -> None:
    core = Core("http://node", denial_cache_size=10)
    denial = Response(429, {**result(False), "code": "denied"})
    for _ in range(2):
        denied = clock.answer(core.check_all([drl.Check("p", "k")]), denial, delay=0)
        assert denied.headers()["RateLimit-Policy"] == '"p";q=2;qu="concurrent-requests"'


def test_a_listing_continues_after_an_empty_page(connect: Connect) -> None:
    entry = {
        "policy": "p",
        "key": "k",
        "layer": "temporary",
        "limits": ["5/min"],
        "expires_in_ms": 1500,
    }

    def respond(request: bytes) -> object:
        if b"?policy=p&cursor=second&" in request:
            return {"overrides": [entry], "next_cursor": None}
        return {"overrides": [], "next_cursor": "second"}

    with listen(stub(respond)) as url:
        overrides = list(connect([url]).list_overrides("p"))
    assert overrides == [drl.Override("p", "k", "temporary", ("5/min",), expires_in=1.5)]


def test_a_listing_of_usage_keeps_its_filter_on_later_pages(connect: Connect) -> None:
    entry: object = {"policy": "p", "key": "k", "tier": None, "share": 0.9, "limits": []}

    def respond(request: bytes) -> object:
        if b"cursor=second" not in request:
            return {"keys": [], "next_cursor": "second"}
        return {"keys": [entry] if b"min_share=0.8" in request else [], "next_cursor": None}

    with listen(stub(respond)) as url:
        entries = list(connect([url]).list_usage("p", min_share=0.8))
    assert entries == [drl.KeyUsage("p", "k", None, 0.9, ())]


def test_requests_from_before_a_recovery_do_not_open_the_breaker() -> None:
    core = Core("http://node", timeout=3600)
    *stragglers, latest = [core.check(drl.Check("p", "k")) for _ in range(4)]
    for call in [*stragglers, latest]:
        next(call)
    with pytest.raises(StopIteration):
        latest.send(Response(200, result(True)))
    for call in stragglers:
        call.send(AttemptFailed(TimeoutError(), sent=True))
    assert not core.channel.is_down()


@pytest.mark.parametrize(("interval", "opens"), [(0, False), (0.125, True)])
def test_requests_that_fail_together_count_once(clock: Clock, interval: float, opens: bool) -> None:
    core = Core("http://node", timeout=3600)
    calls = [core.check(drl.Check("p", "k")) for _ in range(3)]
    for call in calls:
        next(call)
    clock.now += 1
    with closing(core.channel):
        for call in calls:
            clock.now += interval
            call.send(AttemptFailed(ConnectionResetError(), sent=True))
        assert core.channel.is_down() == opens


def test_an_oversized_url_is_not_sent(connect: Connect) -> None:
    requests: list[bytes] = []
    with (
        listen(stub(requests.append)) as url,
        pytest.raises(drl.InvalidRequestError, match="shorten the key"),
    ):
        connect([url]).usage("p", "é" * 6000)
    assert not requests


def test_a_breaker_is_not_trusted_after_a_freeze(clock: Clock) -> None:
    core = Core("http://node")
    with patch("distributed_rate_limiter._balancer.PROBE_PAUSE", 3600), closing(core.channel):
        for _ in range(3):
            call = core.check(drl.Check("p", "k"))
            next(call)
            call.send(AttemptFailed(ConnectionRefusedError(), sent=False))
        assert core.channel.is_down()
        clock.now += 60
        assert not core.channel.is_down()


def test_measuring_holds_up_no_call_and_ends_with_the_client(connect: Connect) -> None:
    samples: list[bytes] = []
    release = threading.Event()

    def respond(request: bytes) -> object:
        if b"/healthz" in request:
            samples.append(request)
            release.wait(2 * TIMEOUT)
        return result(True)

    with (
        patch("distributed_rate_limiter._balancer.FIRST_MEASUREMENT_DELAY", 0),
        patch("distributed_rate_limiter._distance.SAMPLE_TIMEOUT", 3600),
        listen(stub(respond)) as first,
        listen(stub(respond)) as second,
    ):
        others = set(threading.enumerate())
        client = connect([first, second])
        assert client.check("p", "k")
        eventually(lambda: samples)
        assert client.check("p", "k")
        [thread] = [each for each in set(threading.enumerate()) - others if "distance" in each.name]
        client.close()
        release.set()
        thread.join()
    assert thread.daemon
    assert len(samples) == 1


def test_a_hung_node_is_noticed_although_callers_give_up_first() -> None:
    async def main(url: str) -> drl.Decision:
        async with drl.AsyncClient(url, timeout=3600, on_unavailable="allow") as client:
            for _ in range(600):
                with suppress(TimeoutError):
                    return await asyncio.wait_for(client.check("p", "k"), 0.1)
        pytest.fail("the breaker never opened")

    with (
        patch.multiple("distributed_rate_limiter._balancer", PROBE_PAUSE=0.05, PROBE_TIMEOUT=0.05),
        socket.create_server(("127.0.0.1", 0)) as silent,
    ):
        decision = asyncio.run(main(f"http://127.0.0.1:{silent.getsockname()[1]}"))
    assert decision.source == "degraded"


def test_a_lack_of_file_descriptors_does_not_fail_open(connect: Connect) -> None:
    client = connect(["http://node"], timeout=0.01, on_unavailable="allow")
    exhausted = OSError(errno.EMFILE, "Too many open files")
    with (
        patch("distributed_rate_limiter._sync_transport._connect", side_effect=exhausted),
        patch.object(AsyncTransport, "_connect", side_effect=exhausted),
    ):
        for _ in range(5):
            with pytest.raises(drl.UnavailableError, match="limit on open files"):
                client.check("p", "k")


def test_a_response_that_arrived_while_the_loop_was_blocked_is_read() -> None:
    async def main(ours: socket.socket, node: socket.socket) -> object:
        def respond_and_block() -> None:
            node.sendall(b"HTTP/1.0 204 No Content\r\n\r\n")
            time.sleep(0.2)

        transport = AsyncTransport(asyncio.get_running_loop())
        endpoint = Endpoint("http://node", None, None)
        connection = await asyncio.open_connection(sock=ours)
        with (
            patch.object(AsyncTransport, "_connect", return_value=(*connection, ())),
            patch("distributed_rate_limiter._async_transport.MIN_GRACE", TIMEOUT),
            patch("distributed_rate_limiter._async_transport.MAX_GRACE", TIMEOUT),
        ):
            transport.loop.call_soon(respond_and_block)
            deadline = time.monotonic() + 0.1
            return await transport.send(Attempt(endpoint, Request("GET", "/"), deadline))

    ours, node = socket.socketpair()
    with ours, node:
        assert isinstance(asyncio.run(main(ours, node)), Response)
