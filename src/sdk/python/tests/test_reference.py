"""Checks the docstrings from which pdoc generates the API reference.

Ruff's rules for missing docstrings would not do: they skip attributes, and they skip the private
modules in which most of the public classes are defined.
"""

import pkgutil
import re
from collections.abc import Iterator
from typing import Any

import pytest
from django.conf import settings
from pdoc.doc import Class, Doc, Function, Module, Variable
from support import ROOT

import distributed_rate_limiter

PACKAGE = distributed_rate_limiter.__name__
SUBMODULES = [module.name for module in pkgutil.iter_modules(distributed_rate_limiter.__path__)]
PUBLIC_MODULES = [PACKAGE, *(f"{PACKAGE}.{name}" for name in SUBMODULES if name[0] != "_")]


@pytest.fixture(params=PUBLIC_MODULES)
def module(request: pytest.FixtureRequest) -> Module:
    if not settings.configured:  # Django REST framework reads its settings when it is imported.
        settings.configure()
    return Module.from_name(request.param)


def public_items(module: Module) -> Iterator[Doc[Any]]:
    yield module
    for item in module.members.values():
        yield item
        if isinstance(item, Class):
            yield from (member for member in item.own_members if not member.name.startswith("_"))


def test_every_public_item_has_a_docstring(module: Module) -> None:
    assert [item.fullname for item in public_items(module) if not item.docstring] == []


def test_every_type_in_a_signature_is_exported(module: Module) -> None:
    annotations = ""
    for item in public_items(module):
        if isinstance(item, Function):
            annotations += f"{item.signature}\n"
        elif isinstance(item, Variable):
            annotations += f"{item.annotation_str}\n"

    our_types = set(re.findall(rf"{PACKAGE}\._\w+\.(\w+)", annotations))
    assert our_types <= {*distributed_rate_limiter.__all__, *module.members}


def test_the_examples_quote_the_manual(module: Module) -> None:
    """`test_manual.py` runs the manual's examples, and so it covers these too."""
    manual = "".join(page.read_text() for page in ROOT.glob("src/docs/sdks/python*.md"))
    for item in public_items(module):
        for example in re.findall(r"```python\n.*?```", item.docstring, re.DOTALL):
            assert example in manual, item.fullname
