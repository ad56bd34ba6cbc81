"""Finds and downloads models by name on the Hugging Face Hub, using the standard shared cache.

The huggingface_hub environment variables apply, including HF_HOME, HF_ENDPOINT and HF_TOKEN.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

from kvferry.common.hub_timeout import limit_hub_timeout
from kvferry.errors import ModelFilesError

WEIGHTS = ("config.json", "*.safetensors", "*.safetensors.index.json")
"""Patterns for the configuration and weight files, which any engine that runs a model has downloaded."""

# Some repositories hold the weights in several formats. Download only the files that kvferry reads.
_ALLOW_PATTERNS = ("*.json", "*.jinja", "*.safetensors", "tokenizer.model")
_IGNORE_PATTERNS = ["*/*", "consolidated*"]
_HUB_SECONDS = 20.0
_HINT = "Pass a model directory or a Hugging Face Hub name (OWNER/NAME). Private models need HF_TOKEN."


def is_name(text: str) -> bool:
    """Return whether ``text`` has the form of a Hub model name, OWNER/NAME."""
    return re.fullmatch(r"[\w-][\w.-]*/[\w-][\w.-]*", text, re.ASCII) is not None


def cached(name: str, revision: str | None = None, files: Sequence[str] = _ALLOW_PATTERNS) -> Path | None:
    """Return the cached snapshot of a model's ``files``, or None. Uses no network, so the snapshot may be incomplete."""
    from huggingface_hub import snapshot_download
    from huggingface_hub.errors import HFValidationError, LocalEntryNotFoundError

    try:
        found = snapshot_download(
            name, revision=revision, local_files_only=True, allow_patterns=list(files), ignore_patterns=_IGNORE_PATTERNS
        )
    except (LocalEntryNotFoundError, HFValidationError):  # HFValidationError means that the name is invalid, such as a path.
        return None
    return Path(found)


def download(name: str) -> Path:
    """Download a model's missing files, with progress on stderr, and return its directory. Raises ModelFilesError on failure."""
    from huggingface_hub import model_info, snapshot_download
    from huggingface_hub.errors import RepositoryNotFoundError

    limit_hub_timeout()
    try:
        # Fail here if the Hub is unreachable. snapshot_download would fall back to an incomplete cached snapshot.
        model_info(name, timeout=_HUB_SECONDS)
        return Path(snapshot_download(name, allow_patterns=list(_ALLOW_PATTERNS), ignore_patterns=_IGNORE_PATTERNS))
    except RepositoryNotFoundError as error:
        why = "no such directory, and the Hub repository does not exist or is private"
        raise ModelFilesError(f"cannot use the model {name}", why=why, hint=_HINT) from error
    except Exception as error:  # Network, disk and authentication failures have no common exception type.
        detail = str(error).strip().partition("\n")[0]
        why = f"no such directory, and the Hub download failed: {type(error).__name__}: {detail}"
        raise ModelFilesError(f"cannot use the model {name}", why=why, hint=_HINT) from error


def name_of(path: Path) -> str:
    """Return the model name that clients use: the directory name, or NAME for a cached Hub snapshot of OWNER/NAME."""
    return (repository_of(path) or path.name).rpartition("/")[2]


def repository_of(path: Path) -> str | None:
    """Return OWNER/NAME if ``path`` is a snapshot in the Hub's cache."""
    folder = path.parent.parent.name  # Hub cache paths end in models--OWNER--NAME/snapshots/REVISION.
    is_snapshot = path.parent.name == "snapshots" and folder.startswith("models--")
    return folder.removeprefix("models--").replace("--", "/") if is_snapshot else None
