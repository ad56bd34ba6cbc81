"""Loads a model directory with transformers."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

from kvferry.errors import ModelFilesError
from kvferry.workers import hub
from kvferry.workers.models import read_json

if TYPE_CHECKING:
    import torch
    from transformers import PretrainedConfig, PreTrainedModel

_COPY_HINT = "Copy or download the complete model directory again."
_JSON_FILES = ("config.json", "generation_config.json", "model.safetensors.index.json")
# Configuration fields that the engine needs to size the KV cache and validate requests.
_REQUIRED_FIELDS = ("num_attention_heads", "num_hidden_layers", "hidden_size", "vocab_size", "max_position_embeddings")


@dataclass(frozen=True, slots=True)
class LoadedModel:
    """A loaded causal language model and its dimensions.

    Attributes:
        model: The transformers model, in eval mode.
        name: The model name that clients use in requests.
        layers: Number of attention layers.
        heads: Query heads per layer.
        kv_heads: KV heads per layer.
        head_dim: Elements per head.
        context: Maximum sequence length in tokens.
        eos_token_ids: Tokens that end generation.
    """

    model: PreTrainedModel
    name: str
    layers: int
    heads: int
    kv_heads: int
    head_dim: int
    vocab_size: int
    context: int
    eos_token_ids: frozenset[int]


def load_model(path: Path, dtype: torch.dtype, attention: str, threads: int) -> LoadedModel:
    """Load a model onto the CPU without network access or console output.

    Args:
        path: A directory returned by ``resolve_model``.
        dtype: The type to load the weights as.
        attention: The name of an attention function registered with transformers.
        threads: The torch thread count, which applies to the whole process.

    Raises:
        ModelFilesError: transformers cannot build the model, or the weights do not match its configuration.
    """
    import torch
    from transformers import AutoConfig, AutoModelForCausalLM

    torch.set_num_threads(threads)
    try:
        with _quiet_transformers(), _normalize_json(path) as source:
            config = AutoConfig.from_pretrained(source, local_files_only=True, trust_remote_code=False)
            loaded: Any = AutoModelForCausalLM.from_pretrained(
                source,
                config=config,
                dtype=dtype,
                attn_implementation=attention,
                local_files_only=True,
                use_safetensors=True,
                ignore_mismatched_sizes=True,  # _check_weights reports mismatches more concisely.
                output_loading_info=True,
            )
    except ModelFilesError:
        raise
    except Exception as error:
        # transformers raises arbitrary exception types for invalid model files.
        first_paragraph = str(error).strip().partition("\n\n")[0]
        why = f"{type(error).__name__}: {' '.join(first_paragraph.split())}"
        hint = "Check the values in config.json, and that the installed transformers supports this model."
        raise ModelFilesError(f"cannot load the model in {path}", why=why, hint=hint) from error
    model, info = loaded
    _check_weights(path, info)
    return _describe(model.eval(), hub.name_of(path))


@contextmanager
def _normalize_json(path: Path) -> Iterator[Path]:
    """Validate the model's JSON files and yield a directory in which they are plain UTF-8.

    transformers reads no other encoding, and silently ignores a generation_config.json that it cannot parse, which loses EOS
    tokens. If a file needs converting, the result is a temporary directory with links to the other files.
    """
    names = [name for name in _JSON_FILES if (path / name).exists()]
    if (path / "model.safetensors").is_file():  # transformers ignores a leftover shard index.
        names = [name for name in names if not name.endswith(".index.json")]
    documents = {name: read_json(path, name) for name in names}
    if all(json.detect_encoding((path / name).read_bytes()) == "utf-8" for name in names):
        yield path
        return
    with TemporaryDirectory(prefix="kvferry-model-") as directory:
        for file in path.absolute().iterdir():
            if file.name in documents:
                Path(directory, file.name).write_text(json.dumps(documents[file.name]), encoding="utf-8")
            else:
                Path(directory, file.name).symlink_to(file)
        yield Path(directory)


@contextmanager
def _quiet_transformers() -> Iterator[None]:
    """Suppress the progress bars and warnings of transformers. The loader checks for the problems that matter."""
    from transformers import utils

    logging: Any = utils.logging  # partly untyped
    verbosity = logging.get_verbosity()
    bars = logging.is_progress_bar_enabled()
    logging.set_verbosity_error()
    logging.disable_progress_bar()
    try:
        yield
    finally:
        logging.set_verbosity(verbosity)
        if bars:
            logging.enable_progress_bar()


def _check_weights(path: Path, info: Mapping[str, Any]) -> None:
    """Reject missing or misshapen tensors, which transformers would silently initialize with random values."""
    for kind, problem in (("missing_keys", "are missing"), ("mismatched_keys", "have the wrong shape")):
        names = sorted(str(key if isinstance(key, str) else key[0]) for key in info[kind])
        if names:
            raise ModelFilesError(
                f"cannot load the model in {path}",
                why=f"{len(names)} tensors {problem}, including {names[0]}",
                hint="config.json does not match the weights. " + _COPY_HINT,
            )


def _describe(model: PreTrainedModel, name: str) -> LoadedModel:
    config: PretrainedConfig = model.config
    missing = [field for field in _REQUIRED_FIELDS if not isinstance(getattr(config, field, None), int)]
    if missing:
        raise ModelFilesError(
            f"cannot serve the model {name}",
            why=f"the configuration of {type(model).__name__} has no {', '.join(missing)}",
            hint="Use an architecture such as Llama, Qwen3 or Mistral.",
        )
    heads = int(config.num_attention_heads)
    return LoadedModel(
        model=model,
        name=name,
        layers=int(config.num_hidden_layers),
        heads=heads,
        kv_heads=int(getattr(config, "num_key_value_heads", None) or heads),
        head_dim=int(getattr(config, "head_dim", None) or config.hidden_size // heads),
        vocab_size=int(config.vocab_size),
        context=_get_context_length(config),
        eos_token_ids=_get_eos_token_ids(model, name),
    )


def _get_context_length(config: PretrainedConfig) -> int:
    """Return the longest context in which a token's RoPE rotation is independent of the sequence length.

    LongRoPE switches scaling factors for the entire sequence once it exceeds the original training length. Chunked prefill and
    prefix caching would then mix KV computed with both sets of factors, so the context stops at that length.
    """
    rope = getattr(config, "rope_parameters", None) or {}
    limit = int(config.max_position_embeddings)
    return min(limit, int(rope["original_max_position_embeddings"])) if rope.get("rope_type") == "longrope" else limit


def _get_eos_token_ids(model: PreTrainedModel, name: str) -> frozenset[int]:
    """Return the EOS tokens from generation_config.json, which lists all end-of-turn tokens, or else from config.json."""
    generation = model.generation_config
    ids = generation.eos_token_id if generation is not None else None
    if ids is None:
        ids = model.config.eos_token_id
    if ids is None:
        return frozenset()
    try:
        return frozenset(int(token) for token in (ids if isinstance(ids, list) else [ids]))
    except (TypeError, ValueError, OverflowError) as error:
        raise ModelFilesError(
            f"cannot serve the model {name}",
            why=f"eos_token_id must be a token ID or a list of token IDs, got {ids!r}",
            hint="Correct generation_config.json or config.json.",
        ) from error
