"""What a vLLM instance tells routers about its weights, in a header of its responses to ``/health``."""

from __future__ import annotations

import json

import msgspec

WEIGHTS_HEADER = "x-kvferry-weights"
CHECKPOINT_VERSION = "kvferry:checkpoint"
"""The version of all weights that come from checkpoint files. The fingerprint tells those apart."""


class WeightStatus(msgspec.Struct, frozen=True, omit_defaults=True):
    """The state of an instance's weights.

    Attributes:
        version: Tells apart weights that have the same fingerprint, like SGLang's ``weight_version``. Empty if it is unknown.
        failure: How an update has left the model unusable, if one has.
        accepts_any_version: Another connector does the hand-offs, and does not compare versions.
        age_seconds: How long ago the engine reported this, or None if it has yet to report.
        checkpoint: The digest of the checkpoint files, if the weights come from those.
    """

    version: str = ""
    failure: str = ""
    accepts_any_version: bool = False
    age_seconds: float | None = 0.0
    checkpoint: str = ""

    @property
    def name(self) -> str:
        """What users call these weights: the version that they gave, ``checkpoint:DIGEST``, ``tensors:DIGEST``, or ""."""
        if self.version == CHECKPOINT_VERSION:
            return f"checkpoint:{self.checkpoint}" if self.checkpoint else ""
        return self.version.removeprefix("version:")

    @property
    def salt(self) -> str | None:
        """These weights' salt in block keys, or None if ``version`` is unknown or was hashed to shorten it."""
        if self.version == CHECKPOINT_VERSION:
            return ""
        return self.version if ":" in self.version else None

    def encode(self) -> str:
        """Return JSON in ASCII, as a header needs."""
        return json.dumps(msgspec.to_builtins(self))


def parse_weight_status(text: str) -> WeightStatus:
    """Parse the header. If it is malformed or empty, nothing is known about the weights."""
    try:
        return msgspec.json.decode(text, type=WeightStatus)
    except (msgspec.DecodeError, UnicodeError):
        return WeightStatus()
