"""Loads a model directory with transformers."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from kvferry.errors import ModelFilesError
from kvferry.workers import hub

if TYPE_CHECKING:
    import torch
    from transformers import PretrainedConfig, PreTrainedModel

__all__ = ["LoadedModel", "load_model"]

_WHOLE_HINT = "Copy the model directory again, whole"
# Without these there is no KV cache of heads and positions to page.
_NEEDED = ("num_attention_heads", "num_hidden_layers", "hidden_size", "vocab_size", "max_position_embeddings")


@dataclass(frozen=True, slots=True)
class LoadedModel:
    """A causal LM ready to run, and what the engine needs to know of it.

    model: in eval mode, attention by the name given; layers: attention layers; heads, kv_heads: query and KV heads a
    layer; head_dim: elements a head; context: most positions; eos_token_ids: each one ends a generation; name: for
    clients.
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
    """Load the model of a resolved directory on the CPU, quietly and from its files alone.

    attention: a name in transformers' attention-function registry; threads: for torch, in this whole process.

    Raises ModelFilesError where transformers cannot build it or the weights do not fill it.
    """
    import torch
    from transformers import AutoConfig, AutoModelForCausalLM

    torch.set_num_threads(threads)
    try:
        with _quiet_transformers():
            config = AutoConfig.from_pretrained(path, local_files_only=True, trust_remote_code=False)
            loaded: Any = AutoModelForCausalLM.from_pretrained(
                path,
                config=config,
                dtype=dtype,
                attn_implementation=attention,
                local_files_only=True,
                use_safetensors=True,
                ignore_mismatched_sizes=True,  # reported in info, and refused below in one line
                output_loading_info=True,
            )
    except Exception as error:
        # The edge between a user's files and a library that meets them with any kind of exception.
        why = f"{type(error).__name__}: {str(error).strip().partition(chr(10))[0]}"
        raise ModelFilesError(f"cannot load the model in {path}", why=why, hint=_WHOLE_HINT) from error
    model, info = loaded
    _refuse_partial_weights(path, info)
    return _describe(model.eval(), hub.name_of(path))


@contextmanager
def _quiet_transformers() -> Iterator[None]:
    """Keep transformers' own bars and warnings off a worker's log; what matters in them is checked here."""
    from transformers import utils

    logging: Any = utils.logging  # partly untyped
    verbosity, bars = logging.get_verbosity(), logging.is_progress_bar_enabled()
    logging.set_verbosity_error()
    logging.disable_progress_bar()
    try:
        yield
    finally:
        logging.set_verbosity(verbosity)
        if bars:
            logging.enable_progress_bar()


def _refuse_partial_weights(path: Path, info: Mapping[str, Any]) -> None:
    """transformers fills missing tensors with random numbers and goes on: here that is an error."""
    for kind, problem in (("missing_keys", "lack"), ("mismatched_keys", "have in another shape")):
        names = sorted(str(key if isinstance(key, str) else key[0]) for key in info[kind])
        if names:
            raise ModelFilesError(
                f"cannot load the model in {path}",
                why=f"the weights {problem} {len(names)} of its tensors, {names[0]} for one",
                hint="config.json and the weights are not of the same model. " + _WHOLE_HINT,
            )


def _describe(model: PreTrainedModel, name: str) -> LoadedModel:
    config: PretrainedConfig = model.config
    lacking = [field for field in _NEEDED if not isinstance(getattr(config, field, None), int)]
    if lacking:
        raise ModelFilesError(
            f"cannot serve the model {name}",
            why=f"a {type(model).__name__} has no {', '.join(lacking)}",
            hint="Models of the kind of Llama, Qwen3 and Mistral work.",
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
        context=_context(config),
        eos_token_ids=_eos_token_ids(model),
    )


def _context(config: PretrainedConfig) -> int:
    """Tokens up to which it does not depend on a text's length how a token of it is rotated.

    With longrope it does: other factors count beyond the length of the first training, for the beginning of the text too. What
    is computed in chunks, stored and found again would mix both.
    """
    rope, most = getattr(config, "rope_parameters", None) or {}, int(config.max_position_embeddings)
    return min(most, int(rope["original_max_position_embeddings"])) if rope.get("rope_type") == "longrope" else most


def _eos_token_ids(model: PreTrainedModel) -> frozenset[int]:
    """From generation_config.json, where chat models name every end of turn; else from config.json."""
    generation = model.generation_config
    ids = generation.eos_token_id if generation is not None else None
    if ids is None:
        ids = model.config.eos_token_id
    if ids is None:
        return frozenset()
    return frozenset(ids) if isinstance(ids, list) else frozenset({int(ids)})
