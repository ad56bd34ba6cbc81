"""Stand-ins for the pyverbs classes that kvferry uses, with the same names and arguments.

A memory region is closed when it is garbage-collected. All other objects must be closed explicitly.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import socket
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from ctypes import byref, c_int, c_void_p
from pathlib import Path
from typing import NamedTuple, Self

from kvferry.transfer.verbs import constants
from kvferry.transfer.verbs.libibverbs import abi
from kvferry.transfer.verbs.libibverbs.abi import load_library

QPAttr = abi.IbvQpAttr
QPCap = abi.IbvQpCap
# The attribute mask that ibv_modify_qp(3) requires for the INIT state: STATE, ACCESS_FLAGS, PKEY_INDEX and PORT.
_INIT_ATTRIBUTES = 0x39


class PyverbsRDMAError(Exception):
    """A verbs call has failed with the errno ``error_code``."""

    def __init__(self, what: str, error_code: int) -> None:
        super().__init__(f"{what} failed: {os.strerror(error_code)}")
        self.error_code = error_code


def _check(what: str, result: int) -> None:
    """Raise PyverbsRDMAError unless a verbs call's ``result`` is 0. Most calls return an errno; some return -1 and set errno."""
    if result:
        raise PyverbsRDMAError(what, ctypes.get_errno() if result == -1 else abs(result))


class _Device(NamedTuple):
    """An RDMA device from ``ibv_get_device_list``.

    ``name`` is its current name. ``first_name`` is the one that libibverbs has cached, which differs if udev has renamed it
    since.
    """

    pointer: int
    name: str
    first_name: str


def read_device_name(character_device: str) -> str:
    """Return the kernel's name for the device behind, for example, ``uverbs0``, or "" if sysfs does not show it."""
    try:
        return Path("/sys/class/infiniband_verbs", character_device, "ibdev").read_text().strip()
    except OSError:
        return ""


def _describe_device(pointer: int) -> _Device:
    device = abi.IbvDevice.from_address(pointer)
    first_name = device.name.decode()
    return _Device(pointer, read_device_name(device.dev_name.decode()) or first_name, first_name)


@contextlib.contextmanager
def _hold_devices() -> Iterator[list[_Device]]:
    """Yield the RDMA devices from ``ibv_get_device_list``, and free that list on exit.

    After that, a device's pointer stays valid only if the device was opened inside the context, and until it is closed.
    """
    library = load_library()
    count = c_int()
    if not (devices := library.ibv_get_device_list(byref(count))):
        raise PyverbsRDMAError("listing the devices", ctypes.get_errno())
    try:
        yield [_describe_device(each) for each in devices[: count.value]]
    finally:
        library.ibv_free_device_list(devices)


def list_devices() -> list[str]:
    """Return the current names of the devices that libibverbs can open."""
    with _hold_devices() as devices:
        return [device.name for device in devices]


def is_name_stale(name: str) -> bool:
    """Return whether libibverbs' cached device names disagree with the kernel about ``name``, as they do after a rename."""
    try:
        with _hold_devices() as devices:
            return any((device.name == name) != (device.first_name == name) for device in devices)
    except (OSError, AttributeError, PyverbsRDMAError):  # Errors are ignored here, because opening the device will report them.
        return False


class _Resource:
    """An object of libibverbs on ``context``. Any thread may close it, any number of times."""

    _pointer: int | None = None

    def __init__(self, context: Context, create: Callable[[], int | None], destroy: Callable[[int], int]) -> None:
        self.context = context
        self._destroy = destroy
        with context.lock:
            self._pointer = create()
            if not self._pointer:
                raise PyverbsRDMAError(f"creating a {type(self).__name__}", ctypes.get_errno())
            context.resources[self] = None

    @property
    def pointer(self) -> int:
        """The address of the C structure, which the native core also reads."""
        if not self._pointer:
            raise PyverbsRDMAError(f"using a closed {type(self).__name__}", errno.EBADF)
        return self._pointer

    def close(self) -> None:
        with self.context.lock:
            if self._pointer and self.context._pointer:
                _check(f"destroying a {type(self).__name__}", self._destroy(self._pointer))
                self._pointer = None
                self.context.resources.pop(self, None)


class Context(_Resource):
    """An open device. Closing it destroys its resources, newest first, because each depends only on older ones."""

    def __init__(self, name: str) -> None:
        self.lock = threading.Condition(threading.RLock())
        self._num_slow_calls = 0
        # The device's open resources, in the order of their creation.
        self.resources: weakref.WeakKeyDictionary[_Resource, None] = weakref.WeakKeyDictionary()
        library = load_library()
        with _hold_devices() as devices:
            named = [device.pointer for device in devices if device.name == name]
            if not named:
                raise LookupError(f"libibverbs does not list {name}")
            super().__init__(self, lambda: library.ibv_open_device(named[0]), library.ibv_close_device)
        self._device = named[0]

    @property
    def operations(self) -> abi.IbvContext:
        return abi.IbvContext.from_address(self.pointer)

    def query_device(self) -> abi.IbvDeviceAttr:
        _check("ibv_query_device", load_library().ibv_query_device(self.pointer, byref(found := abi.IbvDeviceAttr())))
        return found

    def query_port(self, port: int) -> abi.IbvPortAttr:
        _check("ibv_query_port", load_library().ibv_query_port(self.pointer, port, byref(found := abi.IbvPortAttr())))
        return found

    def query_pkey(self, port: int, index: int) -> int:
        """Return a partition key in network byte order."""
        # Read the partition key from sysfs, because ibv_query_pkey would look under the old name of a renamed device.
        with self.lock:
            if not self._pointer:
                raise PyverbsRDMAError("using a closed Context", errno.EBADF)
            name = _describe_device(self._device).name
        text = Path(f"/sys/class/infiniband/{name}/ports/{port}/pkeys/{index}").read_text()
        return socket.htons(int(text, 16))

    @contextlib.contextmanager
    def keep_open(self) -> Iterator[None]:
        """Delay :meth:`close` during a slow call, without holding the lock that every handshake on this device needs."""
        with self.lock:
            self._num_slow_calls += 1
        try:
            yield
        finally:
            with self.lock:
                self._num_slow_calls -= 1
                self.lock.notify_all()

    def close(self) -> None:
        with self.lock:
            self.lock.wait_for(lambda: not self._num_slow_calls)
            for resource in reversed(tuple(self.resources)):
                _Resource.close(resource)


class PD(_Resource):
    def __init__(self, context: Context) -> None:
        super().__init__(context, lambda: load_library().ibv_alloc_pd(context.pointer), load_library().ibv_dealloc_pd)


class Region(_Resource):
    """A memory region that stands in for pyverbs' MR. ``register`` is called with the ``ibv_pd``, and returns an ``ibv_mr``."""

    def __init__(self, pd: PD, register: Callable[[int], int | None]) -> None:
        self.context = pd.context
        self._closing = threading.Lock()
        with pd.context.keep_open():
            pointer = register(pd.pointer)
            super().__init__(pd.context, lambda: pointer, load_library().ibv_dereg_mr)
            region = abi.IbvMr.from_address(self.pointer)
            self.lkey = region.lkey
            self.rkey = region.rkey
            self.length = region.length

    def close(self) -> None:
        with self.context.keep_open(), self._closing:
            if self._pointer and self.context._pointer:
                _check("destroying a Region", self._destroy(self._pointer))
                with self.context.lock:
                    self._pointer = None
                    self.context.resources.pop(self, None)

    def __del__(self) -> None:
        self.close()


class MW(_Resource):
    def __init__(self, pd: PD, kind: int) -> None:
        operations = pd.context.operations
        super().__init__(pd.context, lambda: operations.alloc_mw(pd.pointer, kind), operations.dealloc_mw)


class CompChannel(_Resource):
    def __init__(self, context: Context) -> None:
        library = load_library()
        super().__init__(context, lambda: library.ibv_create_comp_channel(context.pointer), library.ibv_destroy_comp_channel)


class CQ(_Resource):
    def __init__(self, context: Context, depth: int, cookie: None, channel: CompChannel) -> None:
        create = load_library().ibv_create_cq
        destroy = load_library().ibv_destroy_cq
        super().__init__(context, lambda: create(context.pointer, depth, cookie, channel.pointer, 0), destroy)

    def poll(self) -> tuple[int, list[abi.IbvWc]]:
        """Return the number of completions, which is at most one, and a list of them."""
        count = self.context.operations.poll_cq(self.pointer, 1, byref(completion := abi.IbvWc()))
        _check("ibv_poll_cq", errno.EIO if count < 0 else 0)
        return count, [completion] * count


class QPInitAttr(abi.IbvQpInitAttr):
    def __init__(self, qp_type: int, scq: CQ, rcq: CQ, cap: abi.IbvQpCap, sq_sig_all: int) -> None:
        super().__init__(send_cq=scq.pointer, recv_cq=rcq.pointer, cap=cap, qp_type=qp_type, sq_sig_all=sq_sig_all)


class QP(_Resource):
    """An RC queue pair, which starts in the state INIT. The device writes the actual capacity back to ``init_attributes``."""

    def __init__(self, pd: PD, init_attributes: QPInitAttr, attributes: abi.IbvQpAttr) -> None:
        library = load_library()
        super().__init__(pd.context, lambda: library.ibv_create_qp(pd.pointer, byref(init_attributes)), library.ibv_destroy_qp)
        self.qp_num: int = abi.IbvQp.from_address(self.pointer).qp_num
        try:
            attributes.qp_state = constants.IBV_QPS_INIT
            _check("ibv_modify_qp", library.ibv_modify_qp(self.pointer, byref(attributes), _INIT_ATTRIBUTES))
        except BaseException:
            self.close()
            raise

    def post_send(self, request: SendWR) -> None:
        _check("ibv_post_send", self.context.operations.post_send(self.pointer, byref(request), byref(c_void_p())))


class MWBindInfo(abi.IbvMwBindInfo):
    def __init__(self, region: Region, address: int, nbytes: int, access: int) -> None:
        super().__init__(region.pointer, address, nbytes, access)


class _Scoped:
    """A context manager that does nothing, for the classes whose pyverbs counterparts are freed by a ``with`` block."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        pass


class SGE(abi.IbvSge, _Scoped):
    pass


class SendWR(abi.IbvSendWr, _Scoped):
    """A signaled work request."""

    def __init__(self, opcode: int, num_sge: int = 0, imm_data: int = 0, sg: Sequence[SGE] = ()) -> None:
        super().__init__(opcode=opcode, num_sge=num_sge, imm_data=imm_data, send_flags=constants.IBV_SEND_SIGNALED)
        self.sg_list = (abi.IbvSge * num_sge)(*sg)

    def set_wr_rdma(self, key: int, address: int) -> None:
        self.remote_key = key
        self.remote_addr = address

    def set_bind_wr(self, window: MW, info: MWBindInfo) -> None:
        """Make this work request bind the memory window with a new key, which is stored in ``rkey``.

        The new key increments the low byte of the old one, because only that byte can change.
        """
        key = abi.IbvMw.from_address(window.pointer).rkey
        self.mw = window.pointer
        self.rkey = key & ~0xFF | (key + 1) & 0xFF
        self.bind_info = info
