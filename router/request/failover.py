"""The parts of mid-stream failover that all backends share. Pure (no I/O)."""

from __future__ import annotations

from kvferry.errors import KvferryError
from kvferry.router.fleet.instances import SGLANG, Instance


def cannot_continue(origin: Instance, other: Instance) -> bool:
    """Return whether the instance ``other`` is known to be unable to take over a response stream from ``origin``.

    That is so if it has other weights, or lacks the engine plugin that it would need to resume the stream.
    """
    needs_plugin = origin.can_resume and (other.role.decodes or other.kv_format.engine == SGLANG)
    return has_other_weights(origin, other) or (needs_plugin and not other.can_resume)


def has_other_weights(one: Instance, other: Instance) -> bool:
    """Return whether two instances are known to run different weights. Their KV layouts are irrelevant."""
    ours = _describe_weights(one)
    theirs = _describe_weights(other)
    return any(theirs.get(name, value) != value for name, value in ours.items())


def explain_failure(error: KvferryError, obstacle: str) -> KvferryError:
    """Return the error that interrupted a stream, extended with the reason why no failover was possible."""
    why = "; ".join(filter(None, (error.why, f"failover was not possible: {obstacle}")))
    return type(error)(error.what, where=error.where, why=why, hint=error.hint, field=error.field)


def _describe_weights(instance: Instance) -> dict[str, object]:
    known: dict[str, object] = {name: value for name, value in instance.kv_format.settings if name == "weight_version"}
    if found := instance.kv_format.fingerprint:
        known["fingerprint"] = found.model, found.revision, found.quantization, found.rope, found.adapter
    return known
