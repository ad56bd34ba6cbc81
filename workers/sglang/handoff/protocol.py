"""What SGLang's prefill and decode ranks exchange besides KV. Pure (no I/O)."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, fields

from kvferry.errors import FingerprintMismatchError, LayoutMismatchError, ProtocolError
from kvferry.workers.sglang.constants import NAME_THE_WEIGHTS

# The error wording and hint for each request input whose hash differs between prefill and decode. The router matches on the
# wording, so it must not change.
_EXPLANATIONS = {
    "adapter": ("LoRA adapters", "Load the same adapter under this name on all instances."),
    "processor": ("media processors", "Start all instances on the same processor files and --mm-process-config."),
    "tokens": ("token IDs", "Chat templates may insert the date: give all instances the same time zone and template."),
    "withdrawals": ("withdrawals of KV", "Routers update both within seconds, unless one of them is withdrawn."),
}


@dataclass(frozen=True, slots=True)
class Note:
    """The message with which the decode side requests a hand-off.

    Attributes:
        prefill_tp_size: The prefill TP size that the decode side assumes. It is outdated if the prefill instance has restarted.
            The same holds for ``prefill_pp_size`` and ``prefill_cp_size``.
        prefix_tokens: Length of the prefix that the decode side has cached.
    """

    prefill_tp_size: int
    decode_tp_size: int
    prefix_tokens: int
    prefill_pp_size: int = 1
    prefill_cp_size: int = 1
    decode_pp_size: int = 1

    def encode(self) -> bytes:
        return json.dumps(asdict(self)).encode()

    @staticmethod
    def decode(raw: bytes, tp_size: int, page_size: int, pp_size: int = 1, cp_size: int = 1) -> Note:
        """Parse the decode side's request, and check it against the prefill instance's parallel sizes and page size.

        Raises ProtocolError if it is malformed, and LayoutMismatchError if it assumes other parallel sizes.
        """
        try:
            values = json.loads(raw)
            note = Note(**{field.name: values[field.name] for field in fields(Note) if field.name in values})
        except (ValueError, TypeError):
            raise ProtocolError("the receiver is not a compatible SGLang decode instance") from None
        assumed = {"": note.prefill_tp_size, "pipeline ": note.prefill_pp_size, "context-parallel ": note.prefill_cp_size}
        for (axis, theirs), ours in zip(assumed.items(), (tp_size, pp_size, cp_size), strict=True):
            if theirs != ours:
                raise LayoutMismatchError(f"the decode instance expected {theirs} {axis}prefill ranks, but there are {ours}")
        sizes = note.decode_tp_size, note.decode_pp_size
        are_integers = all(isinstance(each, int) for each in (*sizes, note.prefix_tokens))
        if not are_integers or min(sizes) < 1 or note.prefix_tokens < 0 or note.prefix_tokens % page_size:
            raise ProtocolError("the decode instance sent an invalid rank count or prefix length")
        return note


def pack_metadata(weight_version: str | None, aux: bytes, digests: Mapping[str, str] | None = None) -> bytes:
    """Encode the metadata that is sent after a request's last pages.

    ``aux`` has the request's rows of SGLang's metadata buffers. ``digests`` are hashes of its tokens and LoRA adapter.
    """
    return json.dumps(weight_version if digests is None else [weight_version, digests]).encode() + b"\n" + aux


def unpack_metadata(
    raw: bytes, weight_version: str | None, num_aux_bytes: int, digests: Mapping[str, str] | None = None
) -> bytes:
    """Check that a hand-off's sender used the same weights and inputs, and return its rows of SGLang's metadata buffers.

    Raises:
        FingerprintMismatchError: The two sides' weight versions differ or are unknown, or their hashes (``digests``) of the
            request's tokens or LoRA adapter differ.
        ProtocolError: The metadata is malformed.
    """
    header, _, aux = raw.partition(b"\n")
    if len(aux) != num_aux_bytes:
        raise ProtocolError(f"the prefill instance sent {len(aux)} bytes of metadata instead of {num_aux_bytes}")
    try:
        parsed = json.loads(header)
        their_version, their_digests = parsed if isinstance(parsed, list) else (parsed, {})
        differing = [name for name, ours in (digests or {}).items() if their_digests.get(name, ours) != ours]
    except (ValueError, AttributeError):
        raise ProtocolError("the sender is not a compatible SGLang prefill instance") from None
    if weight_version is None or their_version != weight_version:
        raise FingerprintMismatchError(
            "the weights of the instances differ or are unidentified",
            why=f"weight_version: prefill has {json.dumps(their_version)}, decode has {json.dumps(weight_version)}",
            hint=NAME_THE_WEIGHTS,
        )
    if differing:
        subject, hint = _EXPLANATIONS[differing[0]]
        raise FingerprintMismatchError(f"the instances have different {subject}", hint=hint)
    return aux
