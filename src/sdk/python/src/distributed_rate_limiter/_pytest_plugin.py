"""The fixture `ratelimit_node`. The plugin does nothing unless `ratelimit_policies` is set."""

import pytest

from .testing import Node

_NODE = pytest.StashKey[Node]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addini("ratelimit_policies", "the rate limiter's policy file, relative to rootdir")
    parser.addini("ratelimit_binary", "the path of ratelimitd, relative to rootdir")


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Starts the node before anything can import the application, and so create its client."""
    policies = early_config.getini("ratelimit_policies")
    if not policies:
        return
    root = early_config.rootpath
    binary = early_config.getini("ratelimit_binary")
    try:
        node = Node(root / policies, binary=root / binary if binary else None)
    except (OSError, RuntimeError) as error:
        raise pytest.UsageError(str(error)) from error
    early_config.add_cleanup(node.close)
    early_config.stash[_NODE] = node

    environment = pytest.MonkeyPatch()
    environment.setenv("RATELIMIT_ENDPOINTS", ",".join(node.endpoints))
    environment.setenv("RATELIMIT_TOKEN", "")
    early_config.add_cleanup(environment.undo)


@pytest.fixture
def ratelimit_node(pytestconfig: pytest.Config) -> Node:
    """The node at `$RATELIMIT_ENDPOINTS`, without any counts, overrides or reservations."""
    if _NODE not in pytestconfig.stash:
        pytest.fail('set ratelimit_policies = "limits.toml" in the pytest settings', pytrace=False)
    node = pytestconfig.stash[_NODE]
    node.reset()
    return node
