"""Finds the PCI address of the GPU that holds a tensor, from which the sidecar selects the nearest NICs."""

from __future__ import annotations

import sys

__all__ = ["find_pci_address"]


def find_pci_address(tensor: object) -> str:
    """Return an address such as ``0000:1b:00.0`` for a CUDA or ROCm tensor, and "" for other memory or if torch omits it."""
    device = getattr(tensor, "device", None)
    if getattr(device, "type", "") != "cuda":
        return ""
    try:
        gpu = sys.modules["torch"].cuda.get_device_properties(device)
        return f"{gpu.pci_domain_id:04x}:{gpu.pci_bus_id:02x}:{gpu.pci_device_id:02x}.0"
    except (AttributeError, RuntimeError):
        return ""
