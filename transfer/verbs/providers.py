"""Explains why libibverbs cannot open a device whose provider, the user-space half of its driver, is not installed."""

from __future__ import annotations

from pathlib import Path

from kvferry.errors import ConfigError
from kvferry.transfer.verbs.device import Port

_CONFIG_DIR = Path("/etc/libibverbs.d")
_MIN_VERSION = 44  # This is the oldest rdma-core release that is tested.
# Maps a PCI device's kernel driver to its libibverbs provider, and to the first supported rdma-core release that has it.
_PROVIDERS = {
    "mlx5_core": ("mlx5", _MIN_VERSION),
    "ice": ("irdma", _MIN_VERSION),
    "bnxt_en": ("bnxt_re", _MIN_VERSION),
    "hns3": ("hns", _MIN_VERSION),
    "erdma": ("erdma", _MIN_VERSION),
    "rxe": ("rxe", _MIN_VERSION),
    "ionic": ("ionic", 61),
}


def require_provider(port: Port) -> None:
    """Raise ConfigError if /etc/libibverbs.d does not list the provider library for the port's driver.

    Call this only after opening the device has failed, because RDMAV_DRIVERS can load a provider that is not listed there.
    """
    provider, version = _PROVIDERS.get(port.driver, ("", 0))
    if not provider or (_CONFIG_DIR / f"{provider}.driver").exists():
        return
    hint = f"Install ibverbs-providers and libibverbs1 from rdma-core {version} or later."
    if version > _MIN_VERSION:
        hint += (
            " The sidecar's default image has 44, so build it on a newer distribution: docker/build.sh --build-arg BASE=IMAGE."
        )
    why = f"libibverbs has no {provider} provider ({_CONFIG_DIR}/{provider}.driver does not exist)"
    raise ConfigError(f"{port} cannot be opened", why=why, hint=hint)
