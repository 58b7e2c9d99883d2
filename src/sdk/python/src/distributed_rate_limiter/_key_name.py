"""How a request about one key names that key."""

import re
from dataclasses import dataclass
from typing import Self

from ._arguments import require_type
from ._types import KeyHash, KeyRef, KeyUsage, Override

_HASH = re.compile("hash:[0-9a-f]{32}-[0-9a-f]{8}")


@dataclass(frozen=True)
class KeyName:
    value: str
    is_hash: bool = False
    is_literal: bool = False

    @classmethod
    def of(cls, key: KeyRef, literal: bool) -> Self:
        require_type("literal", literal, bool, "True or False")
        match key:
            case KeyHash():
                return cls(key.value, is_hash=True)
            case Override() | KeyUsage():
                # A node lists a text that looks like a hash by its own hash, so this is no guess.
                is_hash = _HASH.fullmatch(key.key) is not None
                return cls(key.key, is_hash=is_hash, is_literal=not is_hash)
            case _:
                require_type("key", key, str, "a str, a KeyHash or an entry of a listing")
                return cls(key, is_literal=literal)

    def query(self, *, has_body: bool) -> dict[str, str]:
        """A request with a body has `literal` among its `fields` instead."""
        query = {"key_hash" if self.is_hash else "key": self.value}
        if self.is_literal and not has_body:
            query["literal"] = "true"
        return query

    def fields(self) -> dict[str, bool]:
        return {"literal": True} if self.is_literal else {}
