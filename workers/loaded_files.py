"""Finds and hashes the weight files that vLLM's and SGLang's loaders read.

The digests enter stored keys, so their derivation must not change.
"""

from __future__ import annotations

import string
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from kvferry.common.protocol.digest import hash_values
from kvferry.errors import ModelFilesError
from kvferry.workers import hub
from kvferry.workers.file_digests import hash_files
from kvferry.workers.models import read_json

RANK_PATTERN = "model-rank-{rank}-part-{part}.safetensors"
"""How both engines name the files of ``--load-format sharded_state`` by default."""

# The suffixes of the pickles that each --load-format reads, in the order in which it looks for them.
_PICKLE_SUFFIXES = {"auto": ("bin", "pt"), "hf": ("bin", "pt"), "pt": ("pt",)}
_TRAINING_STATE = ("training_args.bin", "optimizer.bin", "optimizer.pt", "scheduler.pt", "scaler.pt")
_INDEX = "model.safetensors.index.json"


def find_directory(model: str, revision: str | None) -> Path:
    """Return the directory of a model, given as a path or as a name on the Hugging Face Hub. It may not exist."""
    if Path(model).is_dir():
        return Path(model)
    return hub.cached(model, revision, ("config.json",)) or Path(model)


def find_safetensors(directory: Path) -> list[Path]:
    """Return the files that the engines read in Hugging Face's format: those that the index names, or else all.

    Unlike transformers, they do not prefer model.safetensors, which an earlier save may have left beside the shards.

    Raises:
        ModelFilesError: The index is unusable.
    """
    if not (directory / _INDEX).is_file():
        return sorted(directory.glob("*.safetensors"))
    index = read_json(directory, _INDEX).get("weight_map")
    names = sorted({str(name) for name in index.values()}) if isinstance(index, dict) else []
    if not names or any(Path(name).is_absolute() or ".." in Path(name).parts for name in names):
        raise ModelFilesError(f"{_INDEX} names no shards in {directory}")
    return [directory / name for name in names]


def find_consolidated(directory: Path) -> list[Path]:
    """Return the weight files in Mistral's format."""
    return sorted(directory.glob("consolidated*.safetensors"))


def find_rank_files(directory: Path, pattern: str, ranks: Iterable[Mapping[str, int]]) -> list[Path]:
    """Return the files that ``--load-format sharded_state`` reads, rank by rank. Each of ``ranks`` fills in ``pattern``.

    Raises:
        ModelFilesError: A rank has no files on this host.
    """
    files = []
    for fields in ranks:
        wanted = string.Formatter().vformat(pattern, (), {**fields, "part": "*"})
        found = [] if Path(wanted).is_absolute() else sorted(directory.glob(wanted))
        if not found:
            raise ModelFilesError(f"{directory} has no files {wanted}")
        files += found
    return files


def find_pickles(directory: Path, load_format: str) -> list[Path]:
    """Return the PyTorch files that ``load_format`` reads from ``directory``. There are none if it reads safetensors."""
    if load_format != "pt" and any(directory.glob("*.safetensors*")):
        return []
    for suffix in _PICKLE_SUFFIXES.get(load_format, ()):
        if files := sorted(directory.glob(f"*.{suffix}")):
            return [each for each in files if not each.name.endswith(_TRAINING_STATE)]
    return []


def hash_pickles(config_revision: str, files: Sequence[Path]) -> str:
    """Return the revision of a checkpoint in PyTorch's format. Raises ModelFilesError if a file is unreadable."""
    return hash_values(config_revision, hash_files(files))
