"""Decides which of the host's ports a pool should open, and explains those that it does not use. Pure (no I/O)."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import NamedTuple

from kvferry.common.backoff import double_delay
from kvferry.config.rdma_settings import GpuDevices, RdmaSettings
from kvferry.errors import ConfigError
from kvferry.transfer.verbs.device import LinkLayer, Port
from kvferry.transfer.verbs.efa import EFA_CAUSE, has_only_efa
from kvferry.transfer.verbs.gid import rank_gids
from kvferry.transfer.verbs.selection import select_ports

_MIN_REOPEN_SECONDS = 1.0
_MAX_REOPEN_SECONDS = 10.0


class _Failure(NamedTuple):
    """Why a port could not be opened, and when to try again."""

    why: str = ""
    delay: float = 0.0
    retry_at: float = -math.inf


class Inventory:
    """Tracks which of the host's RDMA ports are configured for KV transfers, and which of them have failed to open.

    One thread updates it, and any thread may read it.

    Attributes:
        selected: The ports that matched the RDMA ``settings`` when the host was last scanned, including those that are down.
    """

    def __init__(self, settings: RdmaSettings) -> None:
        self.selected: Sequence[Port] = ()
        self._settings = settings
        self._absence = ""  # The reason to report while the host has no RDMA port that the settings select.
        self._has_had_ports = False
        self._lost: list[Port] = []  # These ports have stopped responding since the latest scan.
        self._failures: dict[Port, _Failure] = {}

    def update(self, discovered: Sequence[Port]) -> None:
        """Record the ports that a scan of the host has found. Earlier failures of a port that has changed are forgotten."""
        supported = [port for port in discovered if not port.iwarp and port.link_layer is not LinkLayer.UNKNOWN]
        self._lost = []
        if self.selected:
            self._has_had_ports = True
            self._absence = f"{', '.join(map(str, self.selected))} disappeared from this host"
        try:
            # Select ports without the operator's GPU-to-NIC assignment (--rdma-gpu-devices). select_ports() raises if none of the
            # assigned ports exists, so if those disappeared at run time, the host's remaining ports would go unused too.
            selected = select_ports(supported, replace(self._settings, gpu_devices=GpuDevices()))
        except ConfigError as error:
            selected = ()
            if not self._has_had_ports:
                self._absence = f"{error.what}: {error.why}"
        if has_only_efa(discovered):
            self._absence = EFA_CAUSE
        elif self._absence == EFA_CAUSE:
            self._absence = ""
        self.selected = [replace(port, settings=self._settings) for port in selected]
        self._failures = {port: failure for port, failure in self._failures.items() if port in self.selected}

    def find(self, port: Port) -> Port | None:
        """Return the latest scan's entry for an open port, even if it was renamed, or None if its device is gone."""
        return next((each for each in self.selected if each.instance == port.instance and each.number == port.number), None)

    def list_due(self, in_use: Collection[Port], now: float) -> list[Port]:
        """Return the selected, active ports that are not open yet and are not waiting to retry after a failure."""
        missing = [port for port in self.selected if port.active and port not in in_use]
        return [port for port in missing if now >= self._failures.get(port, _Failure()).retry_at]

    def record_failure(self, port: Port, why: str, now: float) -> bool:
        """Record that ``port`` could not be opened, and return whether the cause is new."""
        previous = self._failures.get(port, _Failure())
        delay = double_delay(previous.delay, _MIN_REOPEN_SECONDS, _MAX_REOPEN_SECONDS)
        self._failures[port] = _Failure(why, delay, now + delay)
        return why != previous.why

    def record_loss(self, port: Port) -> None:
        self._lost = [*self._lost, port]

    def record_success(self, port: Port) -> None:
        self._failures.pop(port, None)

    def explain(self, in_use: Collection[Port]) -> str:
        causes = []
        for port in self.selected:
            if not port.active:
                causes.append(f"{port} is {port.state or 'in an unknown state'}")
            elif port in self._lost and port not in in_use:
                causes.append(f"{port} disappeared from this host, or has stopped responding")
            elif failure := self._failures.get(port):
                causes.append(f"{port} is active, but RDMA could not be set up: {failure.why}")
            elif not rank_gids(port):
                causes.append(f"{port} has no usable GID")
            elif port not in in_use:
                causes.append(f"{port} is active, but is still being set up")
        if not self.selected or self._absence == EFA_CAUSE:
            return self._absence
        return "; ".join(causes)
