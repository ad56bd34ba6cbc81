"""Finds the checkpoint files behind a vLLM model and derives weight identities from them."""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta
from itertools import product
from pathlib import Path
from typing import Any

from safetensors import SafetensorError, safe_open

from kvferry.common.protocol.digest import hash_values
from kvferry.common.redact import redact
from kvferry.errors import ModelFilesError
from kvferry.workers import hub
from kvferry.workers.file_digests import note_checkpoint, require_unchanged, start_hashing
from kvferry.workers.loaded_files import (
    RANK_PATTERN,
    find_consolidated,
    find_pickles,
    find_rank_files,
    find_safetensors,
    hash_pickles,
)
from kvferry.workers.models import hash_checkpoint, read_json
from kvferry.workers.vllm.identity.weights import Origin, WeightIdentity, unknown

# The values of --load-format that read the safetensors files in the model directory.
_FILE_FORMATS = frozenset({"auto", "fastsafetensors", "hf", "instanttensor", "mistral", "runai_streamer", "safetensors"})
# Also treat --load-format model_share as reading safetensors files, which it does if there is no running peer to copy the weights
# from. ``copies.py`` identifies weights that do come from a peer.
_FILE_FORMATS |= {"model_share"}
# These formats read the files in Mistral's format if there are any, whatever else the directory holds.
_CONSOLIDATED_FORMATS = frozenset({"auto", "mistral", "model_share"})
# These formats read each rank's own files, which hold its parameters as vLLM has fused and divided them.
_RANK_FORMATS = frozenset({"runai_streamer_sharded", "sharded_state"})
_STAGE_PATTERN = "model-pp-{pp_rank}-tp-{tp_rank}-part-{part}.safetensors"
_MISTRAL_CONFIG = "params.json"

OBJECT_SCHEMES = ("s3://", "gs://", "az://")


def model_directory(name: str, revision: str | None) -> Path:
    """Return the directory of a model that vLLM has loaded. ``name`` is a path or a name on the Hugging Face Hub.

    Raises:
        ModelFilesError: There is no such directory, and the hub's cache does not have the model.
    """
    found = Path(name) if Path(name).is_dir() else hub.cached(name, revision, ("config.json",))
    found = found or hub.cached(name, revision, (_MISTRAL_CONFIG,))
    if found is None:
        raise ModelFilesError(f"the files of {name} are not found", why="no such directory, and not in the hub's cache (HF_HOME)")
    return found


def _list_places(directory: Path, download_dir: str | None) -> list[Path]:
    """Return where the weight files of the model whose configuration is in ``directory`` may be.

    vLLM's ``--download-dir`` is searched first. It is a second Hugging Face cache, which has the weights of the same snapshot.
    """
    places = [directory]
    if download_dir and directory.parent.name == "snapshots":
        places.insert(0, Path(download_dir, *directory.parts[-3:]).expanduser())
    return places


def _find_shards(directory: Path, load: Any) -> list[Path]:
    """Return the weight files of the model whose configuration is in ``directory``. ``load`` is vLLM's ``LoadConfig``.

    Raises:
        ModelFilesError: There are none.
    """
    for place in _list_places(directory, load.download_dir):
        if shards := _choose_shards(place, load.load_format):
            return shards
    raise ModelFilesError(f"{directory} has no safetensors files")


def _choose_shards(place: Path, load_format: str) -> list[Path]:
    """Return the safetensors files that vLLM's loader chooses among those in ``place``."""
    consolidated = find_consolidated(place)
    everything = sorted(place.glob("*.safetensors"))
    if consolidated and load_format in _CONSOLIDATED_FORMATS:
        return consolidated
    if everything and load_format == "runai_streamer":  # It ignores the index.
        return everything
    with suppress(ModelFilesError):
        shards = find_safetensors(place)
        if all(shard.is_file() for shard in shards):
            return shards
    return consolidated or everything


def _read_config(directory: Path, load: Any) -> dict[str, Any]:
    """Return the model's config.json, or params.json for Mistral's format, where vLLM may not download config.json."""
    is_mistral = not (directory / "config.json").is_file()
    with suppress(ModelFilesError):
        is_mistral = is_mistral or _find_shards(directory, load)[0].name.startswith("consolidated")
    return read_json(directory, _MISTRAL_CONFIG if is_mistral and (directory / _MISTRAL_CONFIG).is_file() else "config.json")


def _read_tensor_names(shards: list[Path]) -> frozenset[str]:
    names: set[str] = set()
    for shard in shards:
        with safe_open(shard, framework="numpy") as file:
            names.update(file.keys())
    return frozenset(names)


def note_model_files(engine: Any) -> None:
    """Remember the files that vLLM is about to load, unless it has yet to download them. ``engine`` is its ``VllmConfig``."""
    model = engine.model_config
    with suppress(ModelFilesError):
        note_checkpoint(model_directory(model.model, model.revision))


def start_hashing_checkpoint(engine: Any) -> None:
    """Start hashing the safetensors files that vLLM is about to load. ``engine`` is its ``VllmConfig``."""
    model = engine.model_config
    load = engine.load_config
    if load.load_format in _FILE_FORMATS and not model.model_weights:
        start_hashing(lambda: _find_shards(model_directory(model.model, model.revision), load))


def hash_object_listing(url: str) -> str:
    """Identify a checkpoint that vLLM streams from ``url`` by the name, size and ETag of each safetensors file.

    Credentials and endpoint come from the environment.

    Raises:
        ModelFilesError: The listing failed, or has no safetensors files with ETags.
    """
    what = f"cannot identify the weights at {redact(url)}"
    try:
        from obstore.exceptions import BaseError
        from obstore.store import from_url
    except ImportError:
        raise ModelFilesError(what, why="the extra kvferry[object] is not installed") from None
    try:
        # Allow plain HTTP without an opt-in, because vLLM has already loaded the model from this endpoint.
        store = from_url(url, client_options={"allow_http": True}, retry_config={"retry_timeout": timedelta(seconds=30)})
        objects = [each for each in store.list_with_delimiter()["objects"] if each["path"].endswith(".safetensors")]
    except (BaseError, OSError, ValueError) as error:
        # Show only the redacted first line of the error, because its full text may quote a signed URL.
        raise ModelFilesError(what, why=redact(str(error).partition("\n")[0])) from None
    if not objects or not all(each["e_tag"] for each in objects):
        raise ModelFilesError(what, why="the object store lists no safetensors files with ETags")
    return hash_values(*sorted(f"{each['path']} {each['size']} {each['e_tag']}" for each in objects))


class Checkpoints:
    """The checkpoints that one engine loads, at start and through ``reload_weights``. ``engine`` is its ``VllmConfig``.

    Attributes:
        config: The fingerprint of the model's config.json alone.
        tensor_names: The tensors of the checkpoint in the model directory at start-up, whether or not the engine loaded it.

    Raises:
        ModelFilesError: The model has neither config.json nor params.json.
    """

    def __init__(self, engine: Any) -> None:
        self._engine = engine
        model = engine.model_config
        self.directory = model_directory(model.model, model.revision)
        self.config = hash_checkpoint(_read_config(self.directory, engine.load_config), model.dtype, [])
        self.tensor_names: frozenset[str] = frozenset()
        if not self._is_streamed():
            with suppress(ModelFilesError, OSError, SafetensorError):
                self.tensor_names = _read_tensor_names(_find_shards(self.directory, engine.load_config))

    def identify_initial(self) -> WeightIdentity:
        """Return the identity of the weights that the engine has loaded at start."""
        try:
            identity = self._identify_other_files() or self._check_loader() or self._identify_safetensors()
            require_unchanged()
        except (ModelFilesError, OSError) as error:
            return unknown(str(error))
        return identity

    def locate_loaded(self) -> str:
        """Return the path from which the latest checkpoint can be loaded again, or "" if its files are gone."""
        model = self._engine.model_config
        with suppress(ModelFilesError):
            return str(model.model_weights or model_directory(model.model, model.revision))
        return ""

    def identify_reload(self, started_ns: int) -> WeightIdentity | None:
        """Return the weight identity after ``reload_weights``, which equals that of an engine started on the same files.

        Returns None if the files do not identify the weights: they have another config.json, lack tensors, or were written after
        the reload began at ``started_ns``.
        """
        if self._check_loader() or self._is_streamed() or not self.tensor_names:
            return None
        model = self._engine.model_config
        load = self._engine.load_config
        try:
            directory = model_directory(model.model, model.revision)
            config = _read_config(directory, load)
            shards = _find_shards(directory, load)
            if hash_checkpoint(config, model.dtype, []) != self.config or not self.tensor_names <= _read_tensor_names(shards):
                return None
            revision = hash_checkpoint(config, model.dtype, shards).revision
            is_overwritten = any(shard.stat().st_mtime_ns > started_ns for shard in shards)
        except (ModelFilesError, OSError, SafetensorError):
            return None
        return None if is_overwritten else WeightIdentity(Origin.CHECKPOINT, revision)

    def _identify_safetensors(self) -> WeightIdentity:
        model = self._engine.model_config
        load = self._engine.load_config
        if self._is_streamed():
            revision = hash_values(self.config.revision, hash_object_listing(model.model_weights))
        else:
            shards = _find_shards(self.directory, load)
            revision = hash_checkpoint(_read_config(self.directory, load), model.dtype, shards).revision
        return WeightIdentity(Origin.CHECKPOINT, revision)

    def _identify_other_files(self) -> WeightIdentity | None:
        """Return the identity of weights from the files of single ranks or from pickles, or None if vLLM has read neither."""
        model = self._engine.model_config
        load = self._engine.load_config
        if load.load_format in _RANK_FORMATS:
            return WeightIdentity(Origin.CHECKPOINT, self._hash_rank_files())
        if model.model_weights:
            return None
        if self.tensor_names and load.load_format in _FILE_FORMATS:  # vLLM prefers safetensors.
            return None
        for place in _list_places(self.directory, load.download_dir):
            if files := find_pickles(place, load.load_format):
                return WeightIdentity(Origin.CHECKPOINT, hash_pickles(self.config.revision, files))
        return None

    def _hash_rank_files(self) -> str:
        """Hash the files of all ranks, so that every rank has the same identity."""
        model = self._engine.model_config
        load = self._engine.load_config
        num_stages = self._engine.parallel_config.pipeline_parallel_size
        tp_size = self._engine.parallel_config.tensor_parallel_size
        pattern = (load.model_loader_extra_config or {}).get("pattern") or (RANK_PATTERN if num_stages == 1 else _STAGE_PATTERN)
        if self._is_streamed():
            if "/" in pattern or not pattern.endswith(".safetensors"):
                raise ModelFilesError(f"the object store's listing does not cover the files {pattern}")
            return hash_values(self.config.revision, hash_object_listing(model.model_weights), pattern, num_stages, tp_size)
        directory = Path(model.model_weights) if model.model_weights else self.directory
        place = next((each for each in _list_places(directory, load.download_dir) if each.is_dir()), directory)
        ranks = [{"pp_rank": stage, "tp_rank": rank, "rank": rank} for stage, rank in product(range(num_stages), range(tp_size))]
        files = find_rank_files(place, pattern, ranks)
        return hash_checkpoint(_read_config(self.directory, load), model.dtype, files).revision

    def _check_loader(self) -> WeightIdentity | None:
        """Return an unknown identity if vLLM takes its weights from somewhere other than the model directory."""
        load_format = self._engine.load_config.load_format
        if load_format not in _FILE_FORMATS:
            return unknown(f"--load-format {load_format} does not load the model's checkpoint files")
        if self._engine.model_config.model_weights and not self._is_streamed():
            return unknown("the weights are not loaded from the model directory")
        return None

    def _is_streamed(self) -> bool:
        return str(self._engine.model_config.model_weights).lower().startswith(OBJECT_SCHEMES)
