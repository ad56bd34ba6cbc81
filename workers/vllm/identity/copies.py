"""Identifies weights that vLLM has copied from a running peer (``--load-format model_share``), so that their KV can be shared.

Hashing the local checkpoint would not identify them. vLLM accepts any peer whose files have the same headers, as a fine-tuned
model's do, and the peer may have been updated since it started. The peer therefore attaches a label to its weights, with their
identity and a checksum of its parameters. The copying engine adopts that identity if its own parameters have the same checksum,
and refuses to start if they do not.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from kvferry.errors import ConfigError
from kvferry.workers.vllm.compat import model_share
from kvferry.workers.vllm.identity.weights import Origin, WeightIdentity


class _Label(msgspec.Struct):
    """The identity that an engine attaches to its weights for the peers that copy them.

    ``config`` is the hash of config.json alone, and ``checksum`` covers the rank's parameters.
    """

    identity: WeightIdentity
    config: str
    checksum: str | None


class WeightLabels:
    """Reads and writes the label that identifies a ``worker``'s weights to the engines that copy them.

    ``config`` is the hash of the model's config.json.
    """

    def __init__(self, worker: Any, config: str, checksum_parameters: Callable[[], str | None]) -> None:
        self._worker = worker
        self._config = config
        self._checksum_parameters = checksum_parameters
        self._exported: WeightIdentity | None = None

    def identify_copy(self) -> WeightIdentity | None:
        """Return the identity of the model weights if vLLM copied them from a running peer at start-up, or else None.

        The peer supplies that identity, with a checksum of its weights. Raises ConfigError if it supplies none, or if its
        checksum or model config differs from this engine's.
        """
        return self._read_label().identity if model_share.is_copied(self._worker) else None

    def export(self, identity: WeightIdentity) -> None:
        """Label the current weights with ``identity``, so that engines that copy them from this one can share KV with it.

        Do nothing unless vLLM offers the weights to peers for ``--load-format model_share``.
        """
        if identity == self._exported or not model_share.is_exported(self._worker):
            return
        self._exported = identity
        checksum = None if identity.origin is Origin.UNKNOWN else self._checksum_parameters()
        label = _Label(identity, self._config, checksum)
        model_share.export_label(self._worker, msgspec.json.encode(label).decode())

    def _read_label(self) -> _Label:
        try:
            label = msgspec.json.decode(model_share.get_copied_label(self._worker), type=_Label)
        except msgspec.DecodeError:
            raise _refuse("the peer is still starting, or lacks a current kvferry connector") from None
        if label.config != self._config:
            raise _refuse("the peer has another config.json")
        if label.identity.origin is not Origin.UNKNOWN and label.checksum != self._checksum_parameters():
            raise _refuse("they differ from those that the peer has identified")
        return label


def _refuse(why: str) -> ConfigError:
    return ConfigError(
        "kvferry cannot identify the weights that --load-format model_share has copied",
        why=why,
        hint='Copy from a ready instance, or set the same "weight_version" in kv_connector_extra_config on all instances.',
    )
