"""Selects the adapter for a tensor's device, and finds its PCI address. torch is imported only for an accelerator.

To add an accelerator, subclass ``accelerator.TorchDevice``, add it to ``accelerator.ADAPTERS``, and run ``kvferry doctor --gpu``.
Implement ``pin`` and ``unpin`` with the vendor's runtime, and set ``pin_chunk_bytes``. Override ``enqueue`` for a batched copy,
which must split its copies at the edges of chunks. Override ``export_dma_buf`` and ``flush_remote_writes`` for RDMA.
"""

from __future__ import annotations

import sys
from dataclasses import replace

import numpy as np

from kvferry.node import WorkerInfo
from kvferry.types import DevicePath
from kvferry.workers.device.base import Device, HostDevice
from kvferry.workers.device.nvlink import find_nvlink_domain
from kvferry.workers.device.pages import DevicePages


def open_device(tensor: DevicePages) -> Device:
    """Return the adapter for the device that holds ``tensor``, which may also be a numpy array."""
    if isinstance(tensor, np.ndarray) or tensor.device.type == "cpu":
        return HostDevice()
    from kvferry.workers.device.accelerator import ADAPTERS, TorchDevice

    return ADAPTERS.get(_identify_device(tensor.device), TorchDevice)(tensor.device)


def find_pci_address(tensor: object) -> str:
    """Return an address such as ``0000:1b:00.0`` for a CUDA or ROCm tensor, and "" for other memory or if torch omits it."""
    device = getattr(tensor, "device", None)
    if _identify_device(device) != "cuda":
        return ""
    try:
        gpu = sys.modules["torch"].cuda.get_device_properties(device)
        return f"{gpu.pci_domain_id:04x}:{gpu.pci_bus_id:02x}:{gpu.pci_device_id:02x}.0"
    except (AttributeError, RuntimeError):
        return ""


def _identify_device(device: object) -> str:
    """Return a device's key in ``ADAPTERS``. Kunlun's plugin for torch, ``torch_xmlir``, takes over the type "cuda"."""
    kind = getattr(device, "type", "")
    return "kunlun" if kind == "cuda" and "torch_xmlir" in sys.modules else kind


def describe_gpu(worker: WorkerInfo, tensor: object, device_path: DevicePath) -> WorkerInfo:
    """Return ``worker`` with what sidecars and routers need to know about the GPU that holds ``tensor``, if one does."""
    if not (address := find_pci_address(tensor)):
        return worker
    return replace(worker, pci_address=address, nvlink_domain=find_nvlink_domain(address), device_path=device_path.value)
