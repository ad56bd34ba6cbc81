"""Recognizes AWS EFA, which only NIXL can drive: its driver creates UD and SRD queue pairs, and the sidecar needs RC."""

from __future__ import annotations

from collections.abc import Sequence

from kvferry.transfer.verbs.device import Port

EFA_CAUSE = "AWS EFA has no reliable connected (RC) queue pairs, which the sidecar needs"
EFA_ADVICE = (
    "Hand off over EFA with the nixl path (untested on EFA hardware): install NIXL and libfabric beside both engines, and set "
    '"device_path": "auto" in kv_connector_extra_config for vLLM, or KVFERRY_DEVICE_PATH=auto for SGLang.'
)


def is_efa(port: Port) -> bool:
    return port.driver == "efa" or port.device.startswith("efa")


def has_only_efa(ports: Sequence[Port]) -> bool:
    """Return whether some of ``ports`` are active, and all of those are EFA's."""
    active = [port for port in ports if port.active]
    return bool(active) and all(map(is_efa, active))
