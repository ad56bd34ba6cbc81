"""Identifies the model and the current weights of an SGLang scheduler process.

The fingerprint covers the checkpoint that the server started from. Later weights are known only by SGLang's ``weight_version``,
so an update that leaves it unchanged makes them *unidentified*, and their KV is then not shared. ``repeats`` has the
exceptions. A server that has copied its weights from another takes that one's fingerprint; see ``copies``.
"""

from __future__ import annotations

import hashlib
import json
import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import cache
from itertools import count
from pathlib import Path
from typing import Any

from kvferry.common.protocol.digest import hash_values
from kvferry.errors import ModelFilesError
from kvferry.keys import Fingerprint
from kvferry.workers.file_digests import require_unchanged
from kvferry.workers.loaded_files import (
    RANK_PATTERN,
    find_consolidated,
    find_directory,
    find_pickles,
    find_rank_files,
    find_safetensors,
    hash_pickles,
)
from kvferry.workers.models import hash_checkpoint, read_json, weight_files
from kvferry.workers.sglang.compat import runtime, weight_updates
from kvferry.workers.sglang.compat.runtime import get_model, get_parallel, get_serving
from kvferry.workers.sglang.constants import FILE_FORMATS
from kvferry.workers.sglang.identity.repeats import NamedWeights, Outcome, Update
from kvferry.workers.sglang.identity.weight_status import WeightStatus
from kvferry.workers.sglang.request.inputs import label_request
from kvferry.workers.sglang.seeds import Origin

log = logging.getLogger(__name__)

_DEFAULT_VERSION = "default"
_WEIGHT_SUFFIXES = (".bin", ".gguf", ".pt", ".pth", ".safetensors")

_seed: Origin | None = None  # The identity of the instance whose weights this one has been shown to have copied.


class Identity:
    """The identity of this scheduler's model and weights. Its attributes may be read from any thread.

    Creating it also patches SGLang to add a hash of each request's LoRA adapter to its cache key.

    Attributes:
        fingerprint: Identifies the checkpoint, dtypes and quantization. It is the same on every rank, and independent of the page
            size.
        num_updates: Changes when a weight update starts, and changes back if that has left the weights untouched.
        withdrawal_salt: See :mod:`kvferry.common.protocol.withdrawals`. It is None without that feature.

    Raises:
        ModelFilesError: The model's config.json is not on this host, or its weight files have changed since the start.
    """

    def __init__(self) -> None:
        model = get_model()
        dtype = runtime.read_model_dtype()
        self.model_dir = find_directory(model.model_path, model.revision)
        settings = read_json(self.model_dir, "config.json") | json.loads(model.json_model_override_args)
        base = hash_checkpoint(settings, dtype, [])
        self._settings = hash_values(base.revision, base.dtype, model.quantization)
        # A value of SGLang's weight_version that does not identify the loaded weights. No KV is shared while the server has this
        # version. It is the version from before the latest weight update, or SGLang's default version if the checkpoint could not
        # be hashed.
        self._stale_version: str | None = _DEFAULT_VERSION
        if model.load_format in FILE_FORMATS:
            with suppress(ModelFilesError):
                base = hash_checkpoint(settings, dtype, _find_shards(self.model_dir))
                self._stale_version = None
        # Weights from other files keep the config's fingerprint if the operator has named them, so that they match all others
        # of that name.
        if self._stale_version == str(get_serving().weight_version):
            with suppress(ModelFilesError, OSError):
                base = _hash_other_files(self.model_dir, settings, dtype)
                self._stale_version = None
        if self._stale_version is None:
            require_unchanged()
        if _seed is not None:
            base = self._inherit(base, _seed)
        if runtime.is_attaching_storage():  # Nothing has watched the weights so far.
            self._stale_version = str(get_serving().weight_version)
        scales = hashlib.sha256(Path(path).read_bytes()).hexdigest()[:16] if (path := model.quantization_param_path) else None
        quantization = ", ".join(filter(None, (base.quantization, model.quantization, scales)))
        self.fingerprint = replace(
            base, dtype=f"{base.dtype}, SGLang, KV cache {model.kv_cache_dtype}", quantization=quantization
        )
        found = self.fingerprint
        self._checkpoint = hash_values(found.revision, found.dtype, found.quantization, runtime.describe_precision())
        self.num_updates = 0
        self.withdrawal_salt: str | None = None
        self._in_session = False
        self._update_numbers = count(1)
        self._update: Update | None = None
        self._named = NamedWeights()
        self._observer: Callable[[], None] | None = None
        self._status = WeightStatus(get_serving().host, get_serving().port)
        self._publish()
        runtime.observe_weight_updates(self._begin_update, self._end_session)
        weight_updates.observe_update_calls(self)
        runtime.observe_requests(lambda request, adapters: label_request(request, adapters, self.withdrawal_salt))

    @property
    def weight_version(self) -> str | None:
        """SGLang's ``weight_version``, or None if it may not describe the loaded weights, whose KV must then not be shared."""
        version = str(get_serving().weight_version)
        return None if self._in_session or version == self._stale_version else version

    @property
    def weights_name(self) -> str:
        """The checkpoint's hash and the weight version, which must match for a request to resume here from another instance.

        It is empty if the weight version may not describe the loaded weights.
        """
        version = self.weight_version
        return "" if version is None else f"{self._checkpoint} {version}"

    @property
    def origin(self) -> Origin:
        """The identity that an instance takes if it has copied the weights that are loaded now."""
        return Origin(self._settings, self.fingerprint.revision, self.weight_version)

    def set_observer(self, observer: Callable[[], None] | None) -> None:
        """Call ``observer`` on the scheduler's thread whenever ``weight_version`` may have changed."""
        self._observer = observer
        runtime.observe_weight_versions(self._notify)

    def set_withdrawal_salt(self, salt: str) -> None:
        self.withdrawal_salt = salt
        self._notify()

    def note_call(self, read_checksum: weight_updates.ReadChecksum) -> None:
        if self._update is not None:
            return
        self._update = Update(str(get_serving().weight_version), self._stale_version, self.num_updates)
        version = self.weight_version
        if version is not None and version != self._named.version:
            self._named.record(version, read_checksum())

    def note_load(self, version: str | None) -> None:
        if self._update is not None:
            self._update.has_loaded = True
            self._update.is_named |= version is not None
            self._update.has_failed = False

    def note_failure(self) -> None:
        if self._update is not None:
            self._update.has_failed = True

    def note_end(self, read_checksum: weight_updates.ReadChecksum) -> None:
        update = self._update
        self._update = None
        if update is None or update.num_updates == self.num_updates:  # SGLang has refused it before it began.
            return
        version = str(get_serving().weight_version)
        checksum = read_checksum()
        all_match = weight_updates.is_true_on_all_ranks(self._named.matches(version, checksum))
        all_free = weight_updates.is_true_on_all_ranks(self._named.is_free_for(version, checksum))
        outcome = self._named.judge(update, version, checksum, all_match=all_match, all_free=all_free)
        if outcome is Outcome.UNIDENTIFIED:
            self._stale_version = version
        elif version == update.version:
            # After a refused flush, the HTTP process still has the version from before, which must stay stale.
            was_identified = update.stale_version != version
            self._stale_version = update.stale_version if was_identified else None
            if was_identified and not update.has_loaded:
                self.num_updates = update.num_updates
        self._publish()

    def _inherit(self, config: Fingerprint, seed: Origin) -> Fingerprint:
        """Return the fingerprint of weights that equal the ``seed``'s. They are identified once they also have its version."""
        version = str(get_serving().weight_version)
        if seed.settings != self._settings:
            log.warning("The seed instance has another model configuration, dtype or quantization, so they share no KV.")
            return config
        if seed.version is None:
            log.warning("The seed instance's weights are unidentified, so it cannot identify their copy.")
        elif seed.version != version:
            log.warning("The copied weights have the version %r on the seed instance. Give them the same here.", seed.version)
        if version not in (seed.version, _DEFAULT_VERSION):  # The operator's name must not stand for the seed's other weights.
            return config
        if version == seed.version == _DEFAULT_VERSION:
            self._stale_version = None
        return replace(config, revision=seed.revision)

    def _notify(self) -> None:
        if self._observer:
            self._observer()

    def _begin_update(self, *, opens_session: bool) -> None:
        self._stale_version = str(get_serving().weight_version)
        self._in_session = opens_session
        self.num_updates = next(self._update_numbers)
        self._publish()

    def _end_session(self) -> None:
        self._in_session = False
        self._publish()

    def _publish(self) -> None:
        self._status.publish(self._stale_version, in_session=self._in_session)
        self._notify()


@cache
def get_identity() -> Identity:
    """Return this process's ``Identity``. Call it during start-up, because it misses weight updates before the first call."""
    return Identity()


def get_origin() -> Origin | None:
    """Return the identity of the loaded weights, or None if nothing has followed their updates."""
    return get_identity().origin if get_identity.cache_info().currsize else None


def note_copy(seed: Origin) -> None:
    """Record that all ranks have the weights of an instance with this identity. Call it before :func:`get_identity`."""
    global _seed  # noqa: PLW0603
    _seed = seed


def get_weights_name() -> str:
    return get_identity().weights_name


def get_kv_cache_dtype() -> str:
    return str(get_model().kv_cache_dtype)


def describe_draft() -> str:
    """Return a string that identifies the draft model's checkpoint, quantization and KV dtype, for hashing into store keys.

    It is empty without a draft model, and for MTP layers that are in the target's checkpoint and have its settings.
    """
    if (spec := runtime.read_draft_settings()) is None:
        return ""
    model = get_model()
    path = runtime.find_separate_drafter()
    parts = [_hash_draft(path, spec.speculative_draft_model_revision)] if path else []
    if (quantization := spec.speculative_draft_model_quantization) != model.quantization and quantization:
        parts.append(f"quantization {quantization}")
    if (dtype := spec.speculative_draft_kv_cache_dtype) != model.kv_cache_dtype and dtype:
        parts.append(f"KV cache {dtype}")
    return " ".join(parts)


def _find_shards(directory: Path) -> list[Path]:
    """Return the files that SGLang reads from a Hugging Face checkpoint. Raises ModelFilesError if ``directory`` is none."""
    standard = weight_files(directory)
    shards = find_safetensors(directory)
    skips_consolidated = [each.name for each in shards] == ["consolidated.safetensors", "model.safetensors"]
    return standard if skips_consolidated else shards


def _hash_other_files(directory: Path, settings: dict[str, Any], dtype: Any) -> Fingerprint:
    """Return the fingerprint of a checkpoint that has other files, or another loader, than ``FILE_FORMATS`` cover.

    Raises:
        ModelFilesError: The loader's weights need not be those of the files in ``directory``.
    """
    model = get_model()
    load_format = model.load_format
    config = hash_checkpoint(settings, dtype, [])
    # These quantizations bring their own loader, whatever the format.
    has_own_loader = (model.quantization or "").startswith(("modelopt", "auto-round"))
    shards: list[Path] = []
    if load_format == "sharded_state" and not has_own_loader:
        options = model.model_loader_extra_config or {}
        options = json.loads(options) if isinstance(options, str) else options
        ranks = [{"rank": rank} for rank in range(get_parallel().pp_size * get_parallel().tp_size)]
        shards = find_rank_files(directory, options.get("pattern", RANK_PATTERN), ranks)
    elif load_format == "mistral":
        shards = find_consolidated(directory)
    elif pickles := find_pickles(directory, load_format):
        return replace(config, revision=hash_pickles(config.revision, pickles))
    elif load_format in (*FILE_FORMATS, "instanttensor", "layered"):
        shards = find_safetensors(directory)
    if not shards:
        raise ModelFilesError(f"--load-format {load_format} loads no checkpoint files from {directory}")
    return hash_checkpoint(settings, dtype, shards)


def _hash_draft(path: str, revision: str | None) -> str:
    """Hash a draft model's checkpoint, which may be pickled. If its weights are not on this host, return its name instead."""
    directory = find_directory(path, revision)
    state = hashlib.sha256()
    with suppress(ModelFilesError):
        return hash_checkpoint(read_json(directory, "config.json"), runtime.read_model_dtype(), _find_shards(directory)).revision
    if not (files := sorted(each for each in directory.glob("*") if each.suffix in _WEIGHT_SUFFIXES)):
        return f"{path}@{revision}"
    for each in (*directory.glob("config.json"), *files):
        with each.open("rb") as file:
            state.update(hashlib.file_digest(file, "sha256").digest())
    return state.hexdigest()[:32]
