"""Checks between two hosts that both run the doctor: TCP throughput and latency, and an RDMA write/read test per port pair."""

from __future__ import annotations

import contextlib
import errno
import re
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict, replace
from typing import Annotated, Any

from msgspec import Meta

from kvferry import security
from kvferry.cli.checks.device_paths.check import DevicePathCheck
from kvferry.cli.checks.peer_protocol import PartFailedError, Talk, meet
from kvferry.cli.checks.row import CheckState, Row, missing
from kvferry.config.rdma_settings import DEFAULT_RDMA, RdmaSettings
from kvferry.errors import PeerError, PeerUnavailableError, PermissionDeniedError, ProtocolError, VersionMismatchError
from kvferry.transfer.protocol.authentication import MIXED_HINT
from kvferry.transfer.protocol.wire import Address, Rkey, read_queue, validate
from kvferry.transfer.verbs.connection import Adapter
from kvferry.transfer.verbs.device import Gid, GidKind, Port, discover
from kvferry.transfer.verbs.faults import translate_errors
from kvferry.transfer.verbs.gid import find_routes
from kvferry.transfer.verbs.selection import select_ports
from kvferry.transfer.verbs.trial import Trial

_VERSION = 1
_DEVICE_PATHS_VERSION = 1  # Doctors that lack this check ignore its field of the greeting.
_PORT = re.compile(r"[\w.-]{1,64}/\d{1,3}", re.ASCII)
_NETWORK = re.compile(r"[\da-f.:/]{1,64}")
_MAX_PORTS = 32

# The TCP test times empty round trips, then grows the payload until a transfer lasts long enough to measure throughput.
_ROUND_TRIPS = 20
_FIRST_BYTES = 1 << 20
_GROWTH = 4
_MAX_BYTES = 1 << 30
_MIN_SAMPLE_SECONDS = 0.2
_MAX_ROUNDS = _ROUND_TRIPS + 8
# The first round trips carry one packet of each of these common MTUs, as far as the hosts allow.
_MTUS = (1280, 1400, 1450, 1500, 1600, 4200, 8500, 9000, 9216)
_HEADER_BYTES = {4: 52, 6: 72}  # Of IP and of TCP with timestamps, by IP version.


def examine(
    listen: str,
    peer: str,
    seconds: float,
    needed: bool,
    settings: RdmaSettings = DEFAULT_RDMA,
    devices: DevicePathCheck | None = None,
) -> Iterator[Row]:
    """Connect to the other host's doctor within ``seconds`` and run the two-host checks.

    Yields a row for TCP, one per RDMA port pair, and the overall RDMA result, which is required if ``needed``. The rows of
    ``devices`` follow. If the connection fails, the last row reports that instead. Raises ConfigError for invalid arguments.
    """
    try:
        with contextlib.closing(meet(listen, peer, seconds, devices.command if devices else "kvferry doctor")) as talk:
            peer_tests_devices = _handshake(talk, is_server=bool(listen), tests_devices=devices is not None)
            yield from _check_network(talk, needed, settings, first=bool(peer))
            if devices is not None:
                yield from devices.examine(talk) if peer_tests_devices else [devices.skip()]
    except (PeerError, PermissionDeniedError) as error:
        yield missing("other host", error, needed=True)


def _handshake(talk: Talk, *, is_server: bool, tests_devices: bool = False) -> bool:
    """Greet and authenticate the peer. Return whether it tests device paths as this version does."""
    credentials = security.get_credentials()
    greeting = {"doctor": _VERSION, "mtls": credentials is not None, "device_paths": tests_devices and _DEVICE_PATHS_VERSION}
    talk.tell({name: value for name, value in greeting.items() if value})
    version, theirs = talk.hear(lambda fields: (validate(fields["doctor"], Annotated[int, Meta(ge=0, lt=1 << 16)]), fields))
    peer_has_mtls = "mtls" in theirs
    if version != _VERSION:
        why = f"the peer uses version {version} and this host uses {_VERSION}"
        raise VersionMismatchError("doctor protocol mismatch", why=why, hint="Run the same kvferry version on both hosts.")
    if peer_has_mtls != (credentials is not None):
        raise PermissionDeniedError(f"the peer {'requires' if peer_has_mtls else 'does not use'} mTLS", hint=MIXED_HINT)
    if credentials is not None:
        talk.authenticate(credentials, is_server=is_server)
    return bool(theirs.get("device_paths") == _DEVICE_PATHS_VERSION)


def _check_network(talk: Talk, needed: bool, settings: RdmaSettings, *, first: bool) -> Iterator[Row]:
    """Check TCP and then RDMA. TCP is slow at any rate if it would stand in for RDMA that is ``needed``."""
    tcp = _check_tcp(talk, first=first)
    try:
        rdma = list(_check_rdma(talk, needed, settings))
    except PeerError:
        yield tcp
        raise
    hint = "KV would use this path, because RDMA between the hosts does not work."
    yield replace(tcp, state=CheckState.SLOW, hint=hint) if rdma[-1].prevents_serving else tcp
    yield from rdma


def _check_tcp(talk: Talk, *, first: bool) -> Row:
    """Measure outgoing TCP performance. The hosts take turns, and this host starts if ``first``."""
    if not first:
        _serve_measurement(talk)
    rate, round_trip = _measure(talk)
    if first:
        _serve_measurement(talk)
    why = f"{rate / 1e9:.2f} GB/s outgoing on one connection, {round_trip * 1e6:.0f} µs round-trip latency"
    return Row(f"TCP to {talk.peer}", CheckState.OK, why)


def _measure(talk: Talk) -> tuple[float, float]:
    """Return the throughput in bytes per second and the round-trip latency in seconds."""
    _check_packet_sizes(talk)
    round_trip = min(_send(talk, 0) for _ in range(_ROUND_TRIPS - len(_MTUS)))
    nbytes = _FIRST_BYTES
    while (seconds := _send(talk, nbytes)) < _MIN_SAMPLE_SECONDS and nbytes < _MAX_BYTES:
        nbytes *= _GROWTH
    talk.tell({"measured": True})
    return nbytes / seconds, round_trip


def _check_packet_sizes(talk: Talk) -> None:
    """Send ever larger packets. Raises PeerUnavailableError, which names the MTU, if the network drops one silently."""
    header_bytes = _HEADER_BYTES[talk.peer.version]
    mss, host_mtu = talk.read_sizes()
    arrived = "small packets"
    for size in sorted({min(mtu, mss + header_bytes) for mtu in _MTUS}):
        try:
            talk.tell_padded({"bytes": 0}, size - header_bytes)
            talk.hear(lambda _: None)
        except PeerUnavailableError as error:
            # Only the kernel's own timeout shows that the packet was never acknowledged.
            if getattr(error.__cause__, "errno", None) != errno.ETIMEDOUT:
                raise
            raise PeerUnavailableError(
                f"the network to {talk.peer} has a smaller MTU than this host's {host_mtu}",
                why=f"{arrived} arrive, but those of {size} bytes are dropped",
                hint="Raise the MTU of every switch between the hosts, or lower that of both hosts.",
            ) from error
        arrived = f"packets of {size} bytes"


def _send(talk: Talk, nbytes: int) -> float:
    """Send ``nbytes`` and return the seconds until the peer acknowledges them."""
    start = time.perf_counter()
    talk.tell({"bytes": nbytes})
    talk.send_bytes(nbytes)
    talk.hear(lambda _: None)
    return time.perf_counter() - start


def _serve_measurement(talk: Talk) -> None:
    """Receive and acknowledge the payloads of the peer's :func:`_measure`."""
    size = Annotated[int, Meta(ge=0, le=_MAX_BYTES)]
    for _ in range(_MAX_ROUNDS):
        nbytes = talk.hear(lambda fields: None if "measured" in fields else validate(fields["bytes"], size))
        if nbytes is None:
            return
        talk.discard_bytes(nbytes)
        talk.tell({})
    raise ProtocolError("the peer's TCP test did not finish", why=f"it exceeded {_MAX_ROUNDS} rounds")


def _check_rdma(talk: Talk, needed: bool, settings: RdmaSettings) -> Iterator[Row]:
    what = f"RDMA to {talk.peer}"

    def find_ports() -> list[tuple[Port, Gid]]:
        with translate_errors("cannot inspect the RDMA devices"):
            routes = find_routes(select_ports(discover(), settings), talk.peer)
        return sorted(routes, key=lambda route: -route[0].gbps)[:_MAX_PORTS]

    try:
        ways, theirs = talk.step(
            find_ports,
            lambda ways: {"ports": [[str(port), _name_subnet(gid)] for port, gid in ways]},
            _read_ports,
        )
    except PartFailedError as failed:
        yield missing(what, failed.error, needed=needed)
        return
    usable = []
    for (port, gid), there in pair_up(ways, theirs):
        row = _check_pair(talk, port, gid, there)
        usable += [f"{port} ↔ {there}"] if row.state is not CheckState.MISSING else []
        yield row
    if usable:
        yield Row(what, CheckState.OK, f"usable port pairs: {', '.join(usable)}", needed=needed)
    else:
        yield Row(what, CheckState.MISSING, "no usable port pair; see the checks above", needed=needed)


def pair_up(ways: Sequence[tuple[Port, Gid]], theirs: Sequence[tuple[str, str]]) -> list[tuple[tuple[Port, Gid], str]]:
    """Pair local and remote ports so that each is tested at least once, within its subnet where possible.

    Both hosts compute the same pairs in the same order.

    Args:
        ways: The local ports with their source GIDs.
        theirs: The name and subnet of each remote port.
    """
    here = [_name_subnet(gid) for _, gid in ways]
    there = [network for _, network in theirs]
    pairs: list[tuple[int, int]] = []
    for network in sorted({*here} & {*there}):
        pairs += _pair_round_robin(*([at for at, own in enumerate(side) if own == network] for side in (here, there)))
    unmatched = [at for at, own in enumerate(here) if own not in there], [at for at, own in enumerate(there) if own not in here]
    if any(unmatched):
        pairs += _pair_round_robin(unmatched[0] or range(len(here)), unmatched[1] or range(len(there)))
    return [(ways[ours], theirs[other][0]) for ours, other in pairs]


def _name_subnet(gid: Gid) -> str:
    """Return the subnet by which a port is paired. InfiniBand ports share their subnet prefix, and so pair with each other."""
    return str(gid.network.supernet(new_prefix=64) if gid.kind is GidKind.INFINIBAND else gid.network)


def _pair_round_robin(ours: Sequence[int], others: Sequence[int]) -> list[tuple[int, int]]:
    return [(ours[turn % len(ours)], others[turn % len(others)]) for turn in range(max(len(ours), len(others)))]


def _check_pair(talk: Talk, port: Port, gid: Gid, there: str) -> Row:
    """Test one port pair: both hosts concurrently write a page to the other and read it back."""
    what = f"RDMA {port} ↔ {there}"
    with contextlib.ExitStack() as cleanup:

        def begin() -> Trial:
            adapter = cleanup.enter_context(contextlib.closing(Adapter(port)))
            return cleanup.enter_context(contextlib.closing(Trial(adapter, gid)))

        try:
            trial, queue = talk.step(
                begin, lambda trial: {"queue": asdict(trial.address)}, lambda fields: read_queue(fields["queue"])
            )
            _, landing = talk.step(lambda: trial.connect(queue), lambda landing: {"landing": landing}, _read_window)
            talk.step(lambda: trial.write_and_read(*landing), lambda _: {}, lambda _: None)
        except PartFailedError as failed:
            return missing(what, failed.error)
        return judge_mtu(what, trial.address.mtu, queue.mtu)


def judge_mtu(what: str, here: int, there: int) -> Row:
    """Return the row for a port pair that passed the test. It is SLOW if the local MTU ``here`` differs from ``there``."""
    why = f"write/read test passed; local MTU {here}, remote MTU {there}"
    if here == there:
        return Row(what, CheckState.OK, why)
    smaller = "this host's" if here < there else "the other host's"
    hint = f"Transfers use the smaller MTU. Raise it on {smaller} port, and check that the switches support it."
    return Row(what, CheckState.SLOW, why, hint)


def _read_ports(fields: dict[str, Any]) -> list[tuple[str, str]]:
    ports = fields["ports"]
    if not isinstance(ports, list) or not 0 < len(ports) <= _MAX_PORTS:
        raise ValueError(f"expected a list of 1 to {_MAX_PORTS} ports")
    found = [(name, network) for name, network in ports]
    if not all(isinstance(name, str) and _PORT.fullmatch(name) for name, _ in found):
        raise ValueError("expected port names of the form DEVICE/NUMBER")
    if not all(isinstance(network, str) and _NETWORK.fullmatch(network) for _, network in found):
        raise ValueError("expected subnets of the form ADDRESS/BITS")
    return found


def _read_window(fields: dict[str, Any]) -> tuple[int, int]:
    address, key = validate(fields["landing"], tuple[Address, Rkey])
    return address, key
