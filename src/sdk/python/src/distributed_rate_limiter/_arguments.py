"""Checks the types of arguments, for applications that run no type checker."""

from collections.abc import Iterable
from inspect import iscoroutinefunction
from types import UnionType

from ._types import Check, CheckLike


def require_type(name: str, value: object, kind: type | UnionType, expected: str) -> None:
    """A bool is not taken for a number. The message omits the value, which may be a secret."""
    if not isinstance(value, kind) or (isinstance(value, bool) and kind is not bool):
        raise TypeError(f"{name} must be {expected}, not {type(value).__name__}")


def require_seconds(name: str, value: object, *, optional: bool = False) -> None:
    if not (optional and value is None):
        require_type(name, value, int | float, "a number of seconds")


def require_optional_function(name: str, value: object) -> None:
    if value is not None and not callable(value):
        raise TypeError(f"{name} must be a function, not {type(value).__name__}")
    if iscoroutinefunction(value):
        raise TypeError(f"{name} is not awaited; pass a plain function")


def as_checks(items: Iterable[CheckLike]) -> list[Check]:
    checks = []
    for item in items:
        # A str or a dict would unpack too, into its letters or the names of its fields.
        require_type("each check", item, tuple | list, "a Check or a tuple (policy, key)")
        checks.append(Check(*item))
    return checks
