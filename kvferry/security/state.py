"""The directory in which a user's routers, sidecars and commands keep the secrets that they share."""

from __future__ import annotations

import contextlib
import os
import secrets
import tempfile
from collections.abc import Iterator
from pathlib import Path

from kvferry.errors import ConfigError
from kvferry.security.files import replace_file

STATE_VARIABLE = "KVFERRY_STATE_DIR"
ADMIN_KEY_FILE = "admin-key"

_HINT = f"Set {STATE_VARIABLE} to a directory that this user can write to, and that outlasts a restart."


class StateDirectory:
    """Files that only their owner can read. All methods raise ConfigError if the directory is unusable.

    Several routers may share it. Once the secrets exist, it may be read-only.
    """

    def __init__(self, path: Path) -> None:
        self.path = path

    @classmethod
    def locate(cls) -> StateDirectory:
        """Return the directory that the environment selects, which need not exist."""
        if chosen := os.environ.get(STATE_VARIABLE, "").strip():
            return cls(Path(os.path.expanduser(chosen)))  # noqa: PTH111 - Path.expanduser raises without a home directory
        parent = os.environ.get("XDG_STATE_HOME", "").strip() or os.path.expanduser("~/.local/state")  # noqa: PTH111
        if parent.startswith("~"):
            raise ConfigError("there is no state directory", why="this user has no home directory", hint=_HINT)
        return cls(Path(parent, "kvferry"))

    def read(self, name: str) -> str:
        """Return a file's text, or "" if it does not exist."""
        with self.explaining_errors(), contextlib.suppress(FileNotFoundError), (self.path / name).open() as file:
            self.require_own(file.fileno())
            return file.read().strip()
        return ""

    def write(self, name: str, text: str) -> None:
        """Replace a file atomically."""
        with self.explaining_errors():
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
            _write_private(self.path / name, text)

    def ensure_secret(self, name: str, num_bytes: int = 32) -> str:
        """Return the random hex digits in a file, which is created if it is missing. Routers that start together agree."""
        if secret := self.read(name):
            return secret
        with self.drafting() as drafts, contextlib.suppress(FileExistsError):
            _write_private(drafts / name, secrets.token_hex(num_bytes))
            (self.path / name).hardlink_to(drafts / name)
        if secret := self.read(name):
            return secret
        raise ConfigError(f"{self.path / name} is empty", hint="Restore it, or delete it to get a new one.")

    def require_own(self, file: int | Path) -> None:
        """Refuse a file that another user has put there, who would know or control its content."""
        if (owner := os.stat(file).st_uid) not in (0, os.geteuid()):  # noqa: PTH116
            raise ConfigError(f"cannot use the state directory {self.path}", why=f"user {owner} owns its files", hint=_HINT)

    @contextlib.contextmanager
    def drafting(self) -> Iterator[Path]:
        """Yield a private folder from which finished files can be moved into the directory."""
        with self.explaining_errors():
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
            with tempfile.TemporaryDirectory(dir=self.path, prefix=".") as drafts:
                yield Path(drafts)

    @contextlib.contextmanager
    def explaining_errors(self) -> Iterator[None]:
        try:
            yield
        except (OSError, UnicodeError) as error:
            why = getattr(error, "strerror", None) or str(error)
            raise ConfigError(f"cannot use the state directory {self.path}", why=why, hint=_HINT) from error


def _write_private(path: Path, text: str) -> None:
    replace_file(path, f"{text}\n".encode(), 0o600)
