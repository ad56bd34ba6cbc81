"""Exit statuses of kvferry commands."""

from __future__ import annotations

from kvferry.errors import KvferryError, MemoryUnavailableError, UserError

EXIT_FAILED = 1
EXIT_USER = 2
"""Invalid usage or configuration, as in argparse. Retrying helps only if the same configuration has worked before."""
EXIT_INTERRUPTED = 130
EXIT_CUT_OFF = 141
"""The reader closed standard output, as ``head`` does. Shells report the same status for SIGPIPE."""


def exit_status(error: KvferryError) -> int:
    """Return the exit status for a process that failed with ``error``."""
    return EXIT_USER if isinstance(error, (UserError, MemoryUnavailableError)) else EXIT_FAILED
