"""The descriptors that become readable when RDMA ports may have changed. The events' contents are not used."""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Sequence

from kvferry.transfer.verbs.connection import configure_libibverbs
from kvferry.transfer.verbs.device import Port
from kvferry.transfer.verbs.libibverbs import objects

_NETLINK_RDMA = 20
_GROUPS = (
    {
        # The netlink groups for changes of interfaces and addresses: RTMGRP_LINK, RTMGRP_IPV4_IFADDR and RTMGRP_IPV6_IFADDR.
        socket.NETLINK_ROUTE: 0x111,
        # The netlink group for changes of RDMA devices, RDMA_NL_GROUP_NOTIFY. Older kernels send nothing on it.
        _NETLINK_RDMA: 1 << 3,
    }
    if hasattr(socket, "AF_NETLINK")
    else {}
)
_MAX_READS = 1024
_LIBRARY_ERRORS = (OSError, AttributeError, LookupError, objects.PyverbsRDMAError)


def open_netlink() -> list[socket.socket]:
    """Subscribe to changes of interfaces, addresses and RDMA devices, as far as this process may."""
    sockets = []
    for protocol, groups in _GROUPS.items():
        with contextlib.suppress(OSError), contextlib.ExitStack() as cleanup:
            sock = cleanup.enter_context(socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, protocol))
            sock.bind((0, groups))
            sockets.append(sock)
            cleanup.pop_all()
    return sockets


class PortEvents:
    """Netlink's events, and each device's asynchronous events: port state, GID, LID, partition and fatal error.

    It opens the devices itself, through kvferry's own binding, so it also covers ports that are down and that no pool has opened.
    """

    def __init__(self) -> None:
        self._netlink: list[socket.socket] | None = None
        # The open devices, keyed by an ID that survives a rename but not a driver reload (Port.instance).
        self._contexts: dict[int, objects.Context] = {}
        # The RDMA devices that libibverbs has listed at least once. If one of them is still in sysfs but libibverbs no longer
        # lists it, the kernel is removing it.
        self._seen: set[int] = set()

    def list_descriptors(self) -> list[int]:
        of_devices = [context.operations.async_fd for context in self._contexts.values()]
        return [*of_devices, *(sock.fileno() for sock in self._netlink or ())]

    def list_openable(self) -> list[str]:
        """Return the names of the devices that libibverbs can open. The list is empty until an RDMA port has been seen."""
        try:
            return objects.list_devices() if self._netlink is not None else []
        except _LIBRARY_ERRORS:
            return []

    def watch(self, ports: Sequence[Port]) -> list[Port]:
        """Subscribe to the events of the devices of ``ports``, and return those ports whose device is not being removed.

        Some drivers cannot finish removing a device until every process has closed it. Such a device is still in sysfs, and so in
        ``ports``, but libibverbs no longer lists it. This method closes it and leaves its ports out of the result.
        """
        if ports and self._netlink is None:
            configure_libibverbs()
            self._netlink = open_netlink()
        self._seen &= {port.instance for port in ports}
        with contextlib.suppress(*_LIBRARY_ERRORS):
            listed = objects.list_devices() if ports else []
            self._seen |= {port.instance for port in ports if port.device in listed}
            ports = [port for port in ports if port.device in listed or port.instance not in self._seen]
        devices = {port.instance: port.device for port in ports}
        for instance in self._contexts.keys() - devices.keys():
            self._close_device(instance)
        for instance in devices.keys() - self._contexts.keys():
            # Ignore a device that cannot be opened, because each pool that tries to use it reports that itself.
            with contextlib.suppress(*_LIBRARY_ERRORS):
                self._contexts[instance] = objects.Context(devices[instance])
        for fd in self.list_descriptors():
            os.set_blocking(fd, False)
        return list(ports)

    def drain(self) -> None:
        for fd in self.list_descriptors():
            # A read fails if no event is left or netlink has dropped some. Neither matters, because the events' contents are not
            # used.
            with contextlib.suppress(OSError):
                for _ in range(_MAX_READS):
                    if not os.read(fd, 4096):
                        break

    def close(self) -> None:
        for sock in self._netlink or ():
            sock.close()
        for instance in list(self._contexts):
            self._close_device(instance)

    def _close_device(self, instance: int) -> None:
        with contextlib.suppress(*_LIBRARY_ERRORS):
            self._contexts.pop(instance).close()
