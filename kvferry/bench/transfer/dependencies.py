"""Checks that the software a contender needs is installed."""

from __future__ import annotations

from importlib.util import find_spec
from typing import assert_never

from kvferry.bench.transfer.contenders.registry import Impl
from kvferry.bench.transfer.perftest import check_perftest
from kvferry.errors import ConfigError


def check_dependencies(impl: Impl) -> ConfigError | None:
    """Return the error to raise if ``impl`` needs software that is not installed, otherwise None."""
    match impl:
        case Impl.KVFERRY | Impl.LIMIT | Impl.LIMIT_TWO_THREADS | Impl.MEMCPY:
            return None
        case Impl.NIXL | Impl.NIXL_TUNED:
            return _check_package(impl, "nixl_cu12", "nixl-cu12")
        case Impl.MOONCAKE:
            return _check_package(impl, "mooncake", "mooncake-transfer-engine-non-cuda")
        case Impl.PERFTEST:
            return check_perftest()
        case _:
            assert_never(impl)


def _check_package(impl: Impl, module: str, package: str) -> ConfigError | None:
    if find_spec(module) is not None:
        return None
    hint = "Install it: pip install 'kvferry[bench-peers]'"
    return ConfigError(f"--peer {impl.value} needs the package {package}, which is not installed", hint=hint)
