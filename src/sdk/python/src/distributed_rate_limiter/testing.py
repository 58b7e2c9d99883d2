"""A real node for an application's tests. With pytest, use the fixture `ratelimit_node`."""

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
    """Starts a throwaway node on free ports, which ends with this process at the latest.

    `policies` is the application's policy file. `binary` is the path of `ratelimitd`, by default in
    `$RATELIMIT_BIN_DIR`, or else from the server's wheel, or else on the PATH. Raises
    `FileNotFoundError` if it is not there, and `RuntimeError` with the node's output if the node
    does not start.
    """

    endpoints: list[str]
    """The HTTP URLs to give to a client. Checks need no token."""
    admin_token: str

    def __init__(
        self, policies: str | os.PathLike[str], *, binary: str | os.PathLike[str] | None = None
    ) -> None:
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
        """Discards all counts, overrides and reservations, and this process's cached denials.

        A client in another process may repeat a cached denial for up to a second.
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
