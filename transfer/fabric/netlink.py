"""Unprivileged, read-only rtnetlink and RDMA netlink queries. Unlike sysfs, they describe the caller's network namespace."""

from __future__ import annotations

import contextlib
import os
import socket
import struct
import sys
from collections.abc import Iterator
from dataclasses import dataclass

# These structures and constants are from linux/netlink.h, rtnetlink.h, if_addr.h, if_link.h and dcbnl.h.
_HEADER = struct.Struct("=IHHII")
_ATTRIBUTE = struct.Struct("=HH")
_IFADDRMSG = struct.Struct("=BBBBI")
_DCB_APP = struct.Struct("=BBH")
_IFINFOMSG_BYTES = 16
_DCBMSG_BYTES = 4
_NLM_F_REQUEST = 0x1
_NLM_F_DUMP = 0x300
_NLMSG_ERROR = 2
_NLMSG_DONE = 3
_NLA_TYPE_MASK = 0x3FFF
_RTM_GETLINK = 18
_RTM_GETADDR = 22
_RTM_GETDCB = 78
_IFA_ADDRESS = 1
_IFA_LOCAL = 2
_IFLA_IFNAME = 3
_IFLA_CARRIER_CHANGES = 35
_DCB_CMD_IEEE_GET = 21
_DCB_ATTR_IFNAME = 1
_DCB_ATTR_IEEE = 13
_DCB_ATTR_IEEE_PFC = 2
_DCB_ATTR_IEEE_APP_TABLE = 3
_IEEE_8021QAZ_APP_SEL_DSCP = 5

# Constants from rdma/rdma_netlink.h. A message type is (RDMA_NL_NLDEV << 10) | command, where RDMA_NL_NLDEV is 5.
_NETLINK_RDMA = 20
_NLDEV_GET = 5 << 10 | 1
_NLDEV_STAT_GET = 5 << 10 | 17
_NLDEV_DEV_INDEX = 1
_NLDEV_DEV_NAME = 2
_NLDEV_PORT_INDEX = 3
_NLDEV_HWCOUNTERS = 80
_NLDEV_HWCOUNTER_NAME = 82
_NLDEV_HWCOUNTER_VALUE = 83


@dataclass(frozen=True, slots=True)
class Dcb:
    """An interface's PFC-enabled priorities, and its DSCP-to-priority map, which is empty unless it trusts DSCP."""

    pfc_priorities: tuple[int, ...]
    dscp_priorities: dict[int, int]


def list_addresses() -> dict[str, str]:
    """Return the interface of each global IP address. The result is empty if netlink is unavailable."""
    found = {}
    with contextlib.suppress(OSError):
        names = dict(socket.if_nameindex())
        for message in _request(_RTM_GETADDR, bytes(_IFADDRMSG.size), _NLM_F_DUMP):
            family, _, _, scope, index = _IFADDRMSG.unpack_from(message)
            if scope == 0 and family in (socket.AF_INET, socket.AF_INET6) and index in names:
                fields = dict(_parse_attributes(message[_IFADDRMSG.size :]))
                found[socket.inet_ntop(family, fields.get(_IFA_LOCAL) or fields[_IFA_ADDRESS])] = names[index]
    return found


def read_carrier_changes(netdev: str) -> int | None:
    """Return how often an interface has gained or lost its carrier, or None if it is not visible."""
    with contextlib.suppress(OSError, LookupError):
        message = _request(_RTM_GETLINK, bytes(_IFINFOMSG_BYTES) + _pack_name(_IFLA_IFNAME, netdev))[0]
        return int.from_bytes(dict(_parse_attributes(message[_IFINFOMSG_BYTES:]))[_IFLA_CARRIER_CHANGES], sys.byteorder)
    return None


def read_dcb(netdev: str) -> Dcb | None:
    """Return an interface's DCB settings, or None if it reports none, as virtual functions and macvlans do."""
    with contextlib.suppress(OSError, LookupError):
        return parse_dcb(_request(_RTM_GETDCB, bytes([0, _DCB_CMD_IEEE_GET, 0, 0]) + _pack_name(_DCB_ATTR_IFNAME, netdev))[0])
    return None


def parse_dcb(message: bytes) -> Dcb:
    """Parse the response to DCB_CMD_IEEE_GET. Raises LookupError if it has no PFC settings."""
    ieee = dict(_parse_attributes(dict(_parse_attributes(message[_DCBMSG_BYTES:]))[_DCB_ATTR_IEEE]))
    enabled = ieee[_DCB_ATTR_IEEE_PFC][1]
    apps = [_DCB_APP.unpack_from(entry) for _, entry in _parse_attributes(ieee.get(_DCB_ATTR_IEEE_APP_TABLE, b""))]
    return Dcb(
        tuple(priority for priority in range(8) if enabled >> priority & 1),
        {dscp: priority for selector, priority, dscp in sorted(apps) if selector == _IEEE_8021QAZ_APP_SEL_DSCP},
    )


def read_rdma_counters(device: str, port: int) -> dict[str, int]:
    """Return an RDMA port's ``hw_counters`` by name, like ``rdma statistic show``, or none if the kernel reports none."""
    with contextlib.suppress(OSError, LookupError):
        devices = (dict(_parse_attributes(each)) for each in _request(_NLDEV_GET, b"", _NLM_F_DUMP, _NETLINK_RDMA))
        index = {_unpack_name(each[_NLDEV_DEV_NAME]): each[_NLDEV_DEV_INDEX] for each in devices}[device]
        body = _pack(_NLDEV_DEV_INDEX, index) + _pack(_NLDEV_PORT_INDEX, port.to_bytes(4, sys.byteorder))
        table = dict(_parse_attributes(_request(_NLDEV_STAT_GET, body, 0, _NETLINK_RDMA)[0]))[_NLDEV_HWCOUNTERS]
        entries = (dict(_parse_attributes(entry)) for _, entry in _parse_attributes(table))
        return {
            _unpack_name(each[_NLDEV_HWCOUNTER_NAME]): int.from_bytes(each[_NLDEV_HWCOUNTER_VALUE], sys.byteorder)
            for each in entries
        }
    return {}


def _request(kind: int, body: bytes, flags: int = 0, protocol: int = socket.NETLINK_ROUTE) -> list[bytes]:
    messages: list[bytes] = []
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, protocol) as sock:
        sock.settimeout(1.0)
        sock.send(_HEADER.pack(_HEADER.size + len(body), kind, _NLM_F_REQUEST | flags, 1, 0) + body)
        while flags & _NLM_F_DUMP or not messages:
            data = sock.recv(1 << 16)
            while data:
                length, response, *_ = _HEADER.unpack_from(data)
                if response == _NLMSG_DONE:
                    return messages
                if response == _NLMSG_ERROR:
                    code = -struct.unpack_from("=i", data, _HEADER.size)[0]
                    raise OSError(code, os.strerror(code))
                messages.append(data[_HEADER.size : length])
                data = data[_align(length) :]
    return messages


def _parse_attributes(data: bytes) -> Iterator[tuple[int, bytes]]:
    while data:
        length, kind = _ATTRIBUTE.unpack_from(data)
        yield kind & _NLA_TYPE_MASK, data[_ATTRIBUTE.size : length]
        data = data[_align(length) :]


def _pack_name(kind: int, name: str) -> bytes:
    return _pack(kind, os.fsencode(name) + b"\0")


def _unpack_name(value: bytes) -> str:
    return os.fsdecode(value.rstrip(b"\0"))


def _pack(kind: int, value: bytes) -> bytes:
    return _ATTRIBUTE.pack(_ATTRIBUTE.size + len(value), kind) + value.ljust(_align(len(value)), b"\0")


def _align(length: int) -> int:
    return (length + 3) & ~3
