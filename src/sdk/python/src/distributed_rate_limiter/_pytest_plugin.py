"""The fixture `ratelimit_node`. The plugin does nothing unless `ratelimit_policies` is set."""

import os
from typing import Any

import pytest

from .testing import Node

_NODE = pytest.StashKey[Node]()
_WHY_NO_NODE = pytest.StashKey[str]()

# Nothing listens here. Without a node, the application can still create its client, and its tests
# cannot reach whichever cluster the environment names.
_NO_NODE = "http://127.0.0.1:1"

_LISTING_OPTIONS = ["collectonly", "help", "markers", "showfixtures", "version"]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addini("ratelimit_policies", "the rate limiter's policy file, relative to rootdir")
    parser.addini("ratelimit_binary", "the path of ratelimitd, relative to rootdir")


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Creates the node before anything can import the application, and so create its client."""
    policies = early_config.getini("ratelimit_policies")
    if not policies:
        return
    node = _create_node(early_config, policies)
    environment = pytest.MonkeyPatch()
    environment.setenv("RATELIMIT_ENDPOINTS", ",".join(node.endpoints) if node else _NO_NODE)
    environment.setenv("RATELIMIT_TOKEN", "")
    early_config.add_cleanup(environment.undo)


def _create_node(config: pytest.Config, policies: str) -> Node | None:
    # Editors collect the tests in the background, which must not reset a node that is in use.
    options = vars(config.known_args_namespace)
    runs_tests = not any(options.get(name) for name in _LISTING_OPTIONS)
    if not runs_tests and os.environ.get("RATELIMIT_TEST_URL"):
        return None

    root = config.rootpath
    binary = config.getini("ratelimit_binary")
    try:
        node = Node(root / policies, binary=root / binary if binary else None)
    except (OSError, RuntimeError, ValueError) as error:
        config.stash[_WHY_NO_NODE] = f"there is no rate limiter node: {error}"
        return None
    config.add_cleanup(node.close)
    config.stash[_NODE] = node
    return node


def pytest_terminal_summary(terminalreporter: Any, config: pytest.Config) -> None:
    """A test may need the node without using the fixture, and would show only a failed check."""
    if reason := config.stash.get(_WHY_NO_NODE, None):
        terminalreporter.write_line(reason, yellow=True)


@pytest.fixture
def ratelimit_node(pytestconfig: pytest.Config) -> Node:
    """The node at `$RATELIMIT_ENDPOINTS`, without any counts, overrides or reservations."""
    if _NODE not in pytestconfig.stash:
        not_configured = 'set ratelimit_policies = "limits.toml" in the pytest settings'
        pytest.fail(pytestconfig.stash.get(_WHY_NO_NODE, not_configured), pytrace=False)
    node = pytestconfig.stash[_NODE]
    node.reset()
    return node
