"""Writes the files that hold keys and certificates."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path


def replace_file(path: Path, content: bytes, mode: int) -> None:
    """Replace a file atomically, or the target of a link to one. Raises OSError.

    An existing file keeps its group, its mode and, if the caller is root, its owner, so that a running service can still read it.
    """
    path = path.resolve()
    with tempfile.TemporaryDirectory(dir=path.parent, prefix=".") as private:
        draft = Path(private) / path.name
        with draft.open("wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        if path.exists():
            previous = path.stat()
            os.chown(draft, previous.st_uid if os.geteuid() == 0 else -1, previous.st_gid)
            mode = previous.st_mode
        draft.chmod(mode)
        draft.replace(path)
