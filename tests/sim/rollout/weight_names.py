"""What the engines' plug-ins make of an instance's ``weights_name``."""

from __future__ import annotations

from kvferry.workers.vllm.identity.weights import Origin, WeightIdentity, unknown

CHECKPOINT_PREFIX = "checkpoint:"


def is_known(weights_name):
    """An engine that cannot identify its weights has a name from ``World.draw_name`` for them."""
    return not weights_name.startswith("n")


def identify(weights_name):
    """Return what vLLM's connector knows of the weights with this name."""
    if weights_name.startswith(CHECKPOINT_PREFIX):
        return WeightIdentity(Origin.CHECKPOINT, weights_name.removeprefix(CHECKPOINT_PREFIX))
    return WeightIdentity(Origin.VERSION, weights_name) if is_known(weights_name) else unknown("they have no name")


def describe_for_sglang(weights_name):
    """Return the checkpoint's hash and the version, as SGLang's scheduler joins them."""
    return f"hash {weights_name}" if is_known(weights_name) else weights_name
