"""Django REST framework's own throttles on Django's Redis cache, and our replacements."""

import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from types import SimpleNamespace
from typing import Any, NamedTuple

import django
import pytest
from django.conf import settings
from django.core.cache import cache
from django.test import RequestFactory, override_settings
from hosts import Answer, Case, Scenario, Store, Stores, http_answer, members
from support import TIMEOUT

from distributed_rate_limiter import Client

THEIRS = "rest_framework.throttling"
OURS = "distributed_rate_limiter.rest_framework"
REST_FRAMEWORK: dict[str, Any] = {
    "UNAUTHENTICATED_USER": None,
    "DEFAULT_AUTHENTICATION_CLASSES": [],
    "DEFAULT_THROTTLE_RATES": {"anon": "1/hour", "user": "2/hour", "uploads": "1/hour"},
}

pytestmark = pytest.mark.filterwarnings("ignore::django.core.cache.CacheKeyWarning")

# The framework reads its settings when it is imported, so it is imported only inside functions.
if not settings.configured:
    settings.configure(REST_FRAMEWORK=REST_FRAMEWORK, USE_I18N=False, LOGGING_CONFIG=None)
    django.setup()


class Call(NamedTuple):
    user: str | None = None
    forwarded_for: str = "192.0.2.1"


TRAFFIC = [
    *[Call("alice")] * 3,
    Call("bob"),
    *[Call()] * 3,
    Call(forwarded_for="forged, 192.0.2.1"),
    *[Call(forwarded_for="é" * 300)] * 3,
]


def configure(store: Store, on_unavailable: Any = "raise", **framework: Any) -> Any:
    """Points Django at the store, and returns the module with the store's throttles."""
    default = {"BACKEND": "django.core.cache.backends.dummy.DummyCache", "KEY_PREFIX": store.prefix}
    overrides: Any = {"CACHES": {"default": default}, "REST_FRAMEWORK": REST_FRAMEWORK | framework}
    if store.is_ours:
        url = store.uri.replace("drl", "http")
        client = Client(url, timeout=store.options["socket_timeout"], on_unavailable=on_unavailable)
        overrides["RATELIMIT_CLIENT"] = store.cleanup.enter_context(client)
    else:
        default["BACKEND"] = "django.core.cache.backends.redis.RedisCache"
        default["LOCATION"] = f"{store.uri.removeprefix('redis+')}?socket_timeout={TIMEOUT}"
    store.cleanup.enter_context(override_settings(**overrides))
    if not store.is_ours:
        store.cleanup.callback(cache._cache.get_client().connection_pool.disconnect)
    return import_module(OURS if store.is_ours else THEIRS)


def serve(throttles: Sequence[type]) -> Callable[[Call], Answer]:
    from rest_framework.response import Response
    from rest_framework.test import force_authenticate
    from rest_framework.views import APIView

    class Hello(APIView):  # type: ignore[misc]
        throttle_classes = throttles
        throttle_scope = "uploads"
        other_scope = "user"

        def get(self, request: object) -> Response:
            return Response("hello")

    def send(call: Call) -> Answer:
        request = RequestFactory().get("/", HTTP_X_FORWARDED_FOR=call.forwarded_for)
        if call.user:
            force_authenticate(request, SimpleNamespace(pk=call.user, is_authenticated=True))
        response = Hello.as_view()(request)
        return http_answer(response.status_code, response.items(), None)

    return send


def throttle(base: str, num_proxies: int | None = 1, **attributes: Any) -> Scenario:
    def scenario(store: Store) -> list[Answer]:
        module = configure(store, NUM_PROXIES=num_proxies)
        subclass = type("Throttle", (getattr(module, base),), attributes)
        return list(map(serve([subclass]), TRAFFIC))

    return scenario


def subclass_case(note: str = "", **attributes: Any) -> Case:
    return Case(" ".join(attributes), throttle("UserRateThrottle", **attributes), note)


def default_classes(store: Store) -> list[Answer]:
    from rest_framework.settings import api_settings

    module = OURS if store.is_ours else THEIRS
    names = [f"{module}.AnonRateThrottle", f"{module}.UserRateThrottle"]
    configure(store, DEFAULT_THROTTLE_CLASSES=names, NUM_PROXIES=1)
    return list(map(serve(api_settings.DEFAULT_THROTTLE_CLASSES), TRAFFIC))


def two_rates_in_one_scope(store: Store) -> list[Answer]:
    base = configure(store).UserRateThrottle
    views = [serve([type("Throttle", (base,), {"rate": rate})]) for rate in ("2/hour", "3/hour")]
    return [Answer(send(Call()).admitted) for send in views * 3]


def exempt_users(self: Any, request: Any, view: Any) -> Any:
    return bool(request.user) or super(type(self), self).allow_request(request, view)


def refuse_bob(self: Any) -> Any:
    return "bob" not in self.key and super(type(self), self).throttle_success()


CASES = [
    Case("AnonRateThrottle throttle_classes", throttle("AnonRateThrottle")),
    Case("UserRateThrottle DEFAULT_THROTTLE_RATES", throttle("UserRateThrottle")),
    Case("ScopedRateThrottle throttle_scope", throttle("ScopedRateThrottle")),
    Case("scope_attr", throttle("ScopedRateThrottle", scope_attr="other_scope")),
    Case(
        "SimpleRateThrottle get_cache_key",
        throttle("SimpleRateThrottle", rate="3/hour", get_cache_key=lambda *_: ""),
    ),
    Case("DEFAULT_THROTTLE_CLASSES", default_classes),
    Case("NUM_PROXIES", throttle("UserRateThrottle", num_proxies=0)),
    Case("NUM_PROXIES", throttle("UserRateThrottle", num_proxies=2)),
    Case(
        "NUM_PROXIES",
        throttle("AnonRateThrottle", num_proxies=None),
        "Without this setting, `X-Forwarded-For` is ignored, because any caller can forge it.",
    ),
    Case("rate", two_rates_in_one_scope),
    subclass_case(rate="0/hour"),
    subclass_case(scope="uploads"),
    subclass_case(THROTTLE_RATES={"user": None}),
    subclass_case(cache_format="%(scope)s"),
    subclass_case(get_ident=lambda *_: "everyone"),
    subclass_case(get_rate=lambda _: "1/hour"),
    subclass_case(parse_rate=lambda *_: (1, 1800)),
    subclass_case(allow_request=exempt_users),
    subclass_case(throttle_success=refuse_bob),
    subclass_case(throttle_failure=lambda _: True),
    subclass_case(wait=lambda _: None),
    subclass_case("Set the attribute `client` instead.", cache=cache),
    subclass_case("The cluster uses its own clock.", timer=time.monotonic),
    Case(
        "history",
        throttle("UserRateThrottle", wait=lambda self: len(self.history)),
        "If your subclass reads this attribute, it gets `ImproperlyConfigured`.",
    ),
]


def test_every_option_against_redis(stores: Stores) -> None:
    from rest_framework.settings import DEFAULTS

    classes = {name: cls for name, cls in vars(import_module(THEIRS)).items() if "Throttle" in name}
    options = members(*classes.values()) | set(classes) - {"BaseThrottle"}
    options |= {name for name in DEFAULTS if "THROTTLE" in name}
    stores.check_table("rest_framework", CASES, options)


def test_concurrent_requests_get_exactly_the_limit(store: Store) -> None:
    send = serve([configure(store).UserRateThrottle])
    with ThreadPoolExecutor(8) as pool:
        assert sum(answer.admitted for answer in pool.map(send, [Call()] * 24)) == 2


@pytest.mark.parametrize(
    ("num_proxies", "forwarded_for"), [(None, "198.51.100.{}"), (1, "192.0.2.1:4000{}")]
)
def test_neither_a_forged_header_nor_a_port_makes_a_new_client(
    store: Store, num_proxies: int | None, forwarded_for: str
) -> None:
    send = serve([configure(store, NUM_PROXIES=num_proxies).AnonRateThrottle])
    answers = [send(Call(forwarded_for=forwarded_for.format(index))) for index in range(3)]
    assert [answer.admitted for answer in answers] == [True, False, False]


@pytest.mark.parametrize("name", ["AnonRateThrottle", "UserRateThrottle", "ScopedRateThrottle"])
def test_the_addresses_of_an_ipv6_network_are_one_client(store: Store, name: str) -> None:
    base = getattr(configure(store, NUM_PROXIES=1), name)
    send = serve([type("Throttle", (base,), {"get_rate": lambda _: "1/hour"})])
    same = ["2001:db8::1", "2001:DB8:0:0:f::2", "[2001:db8::3]:4711"]
    others = ["2001:db8:0:1::1", "::ffff:192.0.2.1", "::ffff:192.0.2.2"]
    assert [send(Call(forwarded_for=each)).admitted for each in same] == [True, False, False]
    assert all(send(Call(forwarded_for=each)).admitted for each in others)


@pytest.mark.parametrize(("mode", "status"), [("raise", 503), ("deny", 503), ("allow", 200)])
def test_an_outage_is_not_a_denial(store: Store, mode: str, status: int) -> None:
    send = serve([configure(store.unreachable(), mode).UserRateThrottle])
    details: Any = send(Call()).details
    assert details[0] == status
