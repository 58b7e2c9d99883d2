"""A real node for your application's tests.

With pytest, you do not need to start a `Node` yourself. The SDK includes a plugin, which reads two
settings from pytest's configuration. Both are paths relative to pytest's root directory.

- `ratelimit_policies` is your policy file. The plugin does nothing without this setting.
- `ratelimit_binary` is the `ratelimitd` program. By default, the plugin searches as `Node` does.

The plugin starts one node before your application is imported. It points the environment variable
`RATELIMIT_ENDPOINTS` at that node, and empties `RATELIMIT_TOKEN`.

The fixture `ratelimit_node` calls `Node.reset` before the test, and gives the test the `Node`.
"""

import json
import os
import shutil
import subprocess
import tempfile
import threading
from contextlib import suppress
from importlib import metadata
from typing import Any, Self

from ._cache import DenialCache

__all__ = ["Node"]

_TIMEOUT = 120.0
_SERVER_PACKAGE = "distributed-rate-limiter-server"


class Node:
    """A throwaway node that listens on free ports.

    Use it in a `with` statement, or call `close`. At the latest, it stops when your process ends.
    """

    endpoints: list[str]
    """The HTTP URLs to pass to a client. Checks need no token."""
    admin_token: str
    """The token for methods that need an admin token."""

    def __init__(
        self, policies: str | os.PathLike[str], *, binary: str | os.PathLike[str] | None = None
    ) -> None:
        """Starts the node, and waits until it is ready.

        Args:
            policies: The path of your policy file.
            binary: The path of the `ratelimitd` program. By default, it is taken from the directory
                in the environment variable `RATELIMIT_BIN_DIR` if that is set. Otherwise it comes
                from the Python package `distributed-rate-limiter-server` if that is installed, or
                else from the `PATH`.

        Raises:
            FileNotFoundError: The program was not found.
            RuntimeError: The node did not start, for example because the policy file is invalid.
                The message includes the node's output.
        """
        command = [_find_binary(binary), "dev", "--json", "--listen", "127.0.0.1:0"]
        command += ["--policies", os.fspath(policies)]
        self._log = tempfile.TemporaryFile()  # noqa: SIM115 (it lives as long as the node)
        self._process = subprocess.Popen(
            command, bufsize=0, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=self._log
        )
        try:
            description = self._wait_until_ready()
        except BaseException:
            self.close()
            raise
        self.endpoints = description["endpoints"]
        self.admin_token = description["admin_token"]

    def reset(self) -> None:
        """Discards all counts, overrides and reservations.

        This also empties the denial cache of every client in this process. A client in another
        process may repeat a cached denial for up to a second.
        """
        assert self._process.stdin
        with suppress(BrokenPipeError):  # Waiting reports why the node has stopped.
            self._process.stdin.write(b"reset\n")
        self._wait_until_ready()
        DenialCache.clear_all()

    def close(self) -> None:
        """Stops the node and deletes its data."""
        with self._log, self._process:
            # Closing its input would not suffice if a forked child has inherited the pipe.
            self._process.terminate()
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(_TIMEOUT)
            self._process.kill()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _wait_until_ready(self) -> Any:
        assert self._process.stdout
        watchdog = threading.Timer(_TIMEOUT, self._process.kill)
        watchdog.start()
        try:
            line = self._process.stdout.readline()
        finally:
            watchdog.cancel()
        if not line:
            self._log.seek(0)
            output = self._log.read().decode(errors="replace")
            raise RuntimeError(f"ratelimitd did not become ready; it printed:\n{output}")
        return json.loads(line)


def _find_binary(binary: str | os.PathLike[str] | None) -> str:
    candidate = binary or _default_binary()
    if path := shutil.which(os.fspath(candidate)):
        return path
    raise FileNotFoundError(
        f"cannot find the program {candidate}: install the server's wheel, put ratelimitd on the "
        "PATH, or set RATELIMIT_BIN_DIR to its directory"
    )


def _default_binary() -> str:
    if directory := os.environ.get("RATELIMIT_BIN_DIR"):
        return os.path.join(directory, "ratelimitd")
    # A virtual environment is on the PATH only if it was activated, which editors often skip.
    with suppress(metadata.PackageNotFoundError):
        for file in metadata.files(_SERVER_PACKAGE) or []:
            if file.name == "ratelimitd":
                return str(file.locate())
    return "ratelimitd"
