"""The RDMA options, which every command that opens a device shares."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, fields
from functools import partial
from typing import Any

from kvferry.common import values
from kvferry.common.options import option
from kvferry.config.common import Common
from kvferry.config.rdma_settings import DEFAULT_RDMA, DeviceList, GpuDevices, Protection, RdmaSettings

_option = partial(option, group="RDMA", metavar="N")


def _integer_in(low: int, high: int, auto: int | None) -> Callable[[str], int | None]:
    """Return a parser for a decimal or hexadecimal integer. UCX's ``auto`` and NCCL's ``-1`` give the value ``auto``."""

    def parse(text: str) -> int | None:
        text = text.strip().lower()
        if text in ("auto", "-1"):
            return auto
        try:
            number = int(text, 16) if text.startswith("0x") else values.parse_count(text.replace("k", "K"))
        except ValueError:
            number = -1
        if not low <= number <= high:
            raise ValueError(f"expected a whole number from {low} to {high}")
        return number

    return parse


def _integer_option(default: int | None, low: int, high: int, help_text: str) -> Any:
    return _option(default, help_text, _integer_in(low, high, default))


def _parse_mtu(text: str) -> int:
    mtu = DEFAULT_RDMA.mtu if text.strip().lower() in ("auto", "default") else values.parse_size(text)
    if mtu not in (256, 512, 1024, 2048, 4096):
        raise ValueError("an RDMA MTU is 256, 512, 1024, 2048 or 4096; an Ethernet MTU of 9000 allows 4096")
    return mtu


@dataclass(frozen=True, kw_only=True, repr=False)  # Slots would prevent combining it with another base class.
class RdmaOptions(Common):
    """One ``rdma_*`` option for each field of ``RdmaSettings``."""

    rdma_devices: DeviceList = _option(
        DEFAULT_RDMA.devices,
        "RDMA devices to use, written as for NCCL_IB_HCA or UCX_NET_DEVICES: mlx5_0,mlx5_1:1, a prefix such as mlx5, "
        "=mlx5_0 for exact names, or ^mlx5_8 to exclude.",
        DeviceList.parse,
        metavar="NAME[:PORT]",
        repeatable=True,
    )
    rdma_gpu_devices: GpuDevices = _option(
        DEFAULT_RDMA.gpu_devices,
        "The RDMA device of each GPU, where the PCI tree does not show it: 0000:1b:00.0=mlx5_0,0000:43:00.0=mlx5_1. "
        "Repeat a GPU to give it several.",
        GpuDevices.parse,
        metavar="GPU=NAME[:PORT]",
        repeatable=True,
    )
    rdma_gid_index: int | None = _integer_option(
        None, 0, 255, "Source GID index on RoCE ports. By default, a RoCE v2 address of this network namespace."
    )
    rdma_traffic_class: int | None = _integer_option(
        None,
        0,
        255,
        "Traffic class byte: 4 times the DSCP plus the ECN bits. By default, 106 (DSCP 26) on RoCE, 0 on InfiniBand.",
    )
    rdma_service_level: int = _integer_option(0, 0, 15, "InfiniBand service level, or VLAN priority on RoCE.")
    rdma_pkey: int | None = _integer_option(
        None, 1, 0xFFFF, "InfiniBand partition key, such as 0x8001. It overrides --rdma-pkey-index."
    )
    rdma_pkey_index: int = _integer_option(0, 0, 0xFFFF, "Index in each InfiniBand port's partition key table.")
    rdma_mtu: int = _option(
        DEFAULT_RDMA.mtu, "Largest path MTU in bytes. The active MTU of either port may lower it.", _parse_mtu
    )
    rdma_timeout: int = _integer_option(
        DEFAULT_RDMA.timeout, 1, 31, "ACK timeout as an exponent: 4.096 µs times 2 to this power."
    )
    rdma_retries: int = _integer_option(DEFAULT_RDMA.retries, 0, 7, "Retransmissions after which a queue pair fails.")
    rdma_queue_depth: int = _integer_option(
        DEFAULT_RDMA.queue_depth,
        2048,
        32768,
        "Send queue entries per queue pair, up to the device's limit (6,553 on mlx5). Each allows 2 KiB in flight.",
    )
    rdma_chain_length: int = _integer_option(0, 0, 1024, "Work requests per doorbell. 0 posts each slice of 1 to 4 MiB at once.")
    rdma_protection: Protection = _option(
        Protection.WINDOW,
        "What a sender can write. window: the pages of its grants. region: the whole arena, for NICs without memory windows.",
        metavar="",
    )
    rdma_max_windows: int = _integer_option(
        DEFAULT_RDMA.max_windows, 256, 2048, "Memory windows per grant and queue pair. More fit a fragmented grant more tightly."
    )

    @property
    def rdma(self) -> RdmaSettings:
        return RdmaSettings(**{name.removeprefix("rdma_"): value for name, value in self.get_rdma_options().items()})

    def get_rdma_options(self) -> dict[str, Any]:
        """Return these options by field name, to pass to the configuration of a child process."""
        return {f"rdma_{field.name}": getattr(self, f"rdma_{field.name}") for field in fields(RdmaSettings)}
