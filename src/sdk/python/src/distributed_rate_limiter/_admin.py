"""Reads and changes usage, overrides and policies."""

from collections.abc import Mapping, Sequence
from math import ceil
from urllib.parse import quote, urlencode

from ._arguments import require_seconds, require_type
from ._cache import DenialCache
from ._codec import (
    encode_body,
    expect_no_content,
    parse_key_usage,
    parse_override,
    parse_override_change,
    parse_pause,
    parse_usage,
    validate_key,
)
from ._errors import InvalidRequestError
from ._http import JSON, Request
from ._key_name import KeyName
from ._operation import Operation
from ._pause import pause_ms
from ._retry import Channel
from ._types import (
    KEEP,
    Check,
    InlineLimit,
    KeyUsage,
    LimitType,
    Override,
    OverrideChange,
    OverrideField,
    OverrideLayer,
    PolicyFile,
    UsageReport,
)


class Admin:
    def __init__(self, channel: Channel, denials: DenialCache) -> None:
        self._channel = channel
        self._denials = denials

    def usage(self, policy: str, key: KeyName, limit: InlineLimit) -> Operation[UsageReport]:
        return self._channel.call(Request("GET", _key_target(policy, key, limit)), parse_usage)

    def reset(self, policy: str, key: KeyName, limit: InlineLimit) -> Operation[None]:
        return self._change("DELETE", _key_target(policy, key, limit))

    def set_usage(self, policy: str, key: KeyName, used: Sequence[int | None]) -> Operation[None]:
        body = {"used": list(used), **key.fields()}
        return self._change("PUT", _key_target(policy, key, None, has_body=True), body)

    def pause(
        self, policy: str, key: KeyName, duration: float | str | None, limit: InlineLimit
    ) -> Operation[float]:
        validate_key(policy, key.value)
        duration_ms = pause_ms(duration)
        if duration_ms == 0:
            return 0.0
        target = _key_target(policy, key, limit, "/pause", has_body=True)
        body = encode_body({"duration_ms": duration_ms, **key.fields()})
        request = Request("POST", target, body, JSON)
        try:
            return (yield from self._channel.call(request, parse_pause))
        finally:
            if key.is_hash:
                self._denials.clear()  # The cache knows keys only by their text.
            else:
                self._denials.invalidate([Check(policy, key.value)])

    def set_override(
        self,
        policy: str,
        key: KeyName,
        changes: Mapping[str, object],
        expires_in: float | None,
        clear: OverrideField | Sequence[OverrideField],
    ) -> Operation[OverrideChange]:
        """Each of the `changes` is a field's new value, None to clear it, or `KEEP`."""
        require_seconds("expires_in", expires_in, optional=True)
        fields = {name: value for name, value in changes.items() if value is not KEEP}
        expires_in_ms = None if expires_in is None else ceil(expires_in * 1000)
        fields |= _present(expires_in_ms=expires_in_ms, **key.fields())
        for name in [clear] if isinstance(clear, str) else clear:
            if fields.get(name) is not None:
                message = f"{name} is both set and cleared; do one of them"
                raise InvalidRequestError(message, "invalid-argument")
            fields[name] = None
        target = _override_target(policy, key, None, has_body=True)
        request = Request("PATCH", target, encode_body(fields), JSON, repeatable=False)
        try:
            return (yield from self._channel.call(request, parse_override_change))
        finally:
            self._denials.clear()

    def block(
        self, policy: str, key: KeyName, expires_in: float | None, note: str | None
    ) -> Operation[OverrideChange]:
        changes = _present(limits="blocked", note=note)
        return self.set_override(policy, key, changes, expires_in, ())

    def get_override(
        self, policy: str, key: KeyName, layer: OverrideLayer | None
    ) -> Operation[Override | None]:
        request = Request("GET", _override_target(policy, key, layer))
        try:
            return (yield from self._channel.call(request, lambda r: parse_override(r.json)))
        except InvalidRequestError as error:
            if error.code != "no-override":
                raise
            return None

    def delete_override(self, policy: str, key: KeyName, layer: OverrideLayer) -> Operation[None]:
        require_type("layer", layer, str, "the name of a layer")
        return self._change("DELETE", _override_target(policy, key, layer))

    def list_overrides(
        self, policy: str | None, layer: OverrideLayer | None, cursor: str | None
    ) -> Operation[tuple[list[Override], str | None]]:
        """Returns one page, which may be empty, and the cursor of the next if there is one."""
        query = urlencode(_present(policy=policy, layer=layer, cursor=cursor))
        return self._channel.call(
            Request("GET", f"/v1/overrides?{query}" if query else "/v1/overrides"),
            lambda r: ([*map(parse_override, r.json["overrides"])], r.json["next_cursor"]),
        )

    def list_usage(
        self, policy: str, min_share: float | None, type: LimitType | None, cursor: str | None
    ) -> Operation[tuple[list[KeyUsage], str | None]]:
        """Returns one page, as `list_overrides` does."""
        query = urlencode(_present(policy=policy, min_share=min_share, type=type, cursor=cursor))
        return self._channel.call(
            Request("GET", f"/v1/usage?{query}"),
            lambda r: ([*map(parse_key_usage, r.json["keys"])], r.json["next_cursor"]),
        )

    def get_policies(self) -> Operation[PolicyFile]:
        request = Request("GET", "/v1/policies")
        return self._channel.call(request, lambda r: PolicyFile(r.body.decode(), r.headers["etag"]))

    def put_policies(self, toml: str, etag: str) -> Operation[str]:
        if not etag.isprintable():
            raise ValueError(f"invalid etag {etag!r}: pass the one from get_policies()")
        headers = f"Content-Type: application/toml\r\nIf-Match: {etag}\r\n"
        request = Request("PUT", "/v1/policies", toml.encode(), headers, repeatable=False)
        try:
            return (yield from self._channel.call(request, lambda r: r.headers["etag"]))
        finally:
            self._denials.clear()

    def _change(self, method: str, target: str, fields: object = None) -> Operation[None]:
        """Changes a key. Resending the request could undo somebody else's later change."""
        body = b"" if fields is None else encode_body(fields)
        headers = "" if fields is None else JSON
        request = Request(method, target, body, headers, repeatable=False)
        try:
            yield from self._channel.call(request, expect_no_content)
        finally:
            self._denials.clear()


def _key_target(
    policy: str, key: KeyName, limit: InlineLimit, suffix: str = "", *, has_body: bool = False
) -> str:
    require_type("limit", limit, str | list | tuple | None, 'like "100/min", or a list')
    query = urlencode({**key.query(has_body=has_body), "limit": limit or ()}, doseq=True)
    return f"/v1/keys/{quote(policy, safe='')}{suffix}?{query}"


def _override_target(
    policy: str, key: KeyName, layer: OverrideLayer | None, *, has_body: bool = False
) -> str:
    query = urlencode(_present(**key.query(has_body=has_body), layer=layer))
    return f"/v1/overrides/{quote(policy, safe='')}?{query}"


def _present(**fields: object) -> dict[str, object]:
    return {name: value for name, value in fields.items() if value is not None}
