"""Network checks: sockets, ports and the cluster directory."""

from __future__ import annotations

import asyncio
import os
import resource
import socket
import tempfile
from pathlib import Path

from kvferry.cli.checks.row import CheckState, Row
from kvferry.common.host_addresses import explain_local_name
from kvferry.common.redact import redact
from kvferry.common.values import format_count
from kvferry.errors import KvferryError
from kvferry.kvstore.daemon.membership.directory_client import open_directory
from kvferry.node import describe_unreachable_peers
from kvferry.workers.session.embedded import locate_scratch

_TIMEOUT_SECONDS = 5.0
_MAX_NAMED_SIDECARS = 3
_MIN_OPEN_FILES = 4096
"""Enough file descriptors for a few hundred peers with several connections each."""


def descriptor_passing() -> Row:
    """Check that a file descriptor can be passed over a named unix socket."""
    what = "unix sockets"
    parent = locate_scratch("doctor-12345678").parent  # A sidecar avoids a TMPDIR that is too long for a socket's path.
    try:
        with tempfile.TemporaryDirectory(prefix="kvferry-doctor-", dir=parent) as folder, _listen(Path(folder) / "s") as listener:
            _pass_descriptor(listener)
    except OSError as error:
        hint = "Sidecars and workers need unix sockets to share memory. Allow them in the sandbox, or set TMPDIR to a local disk."
        return Row(what, CheckState.MISSING, f"cannot pass a file descriptor: {error}", hint, needed=True)
    return Row(what, CheckState.OK, "file descriptor passing works", needed=True)


def loopback_tcp() -> Row:
    """Check that TCP connections work on the loopback interface."""
    what = "TCP on loopback"
    try:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            port = listener.getsockname()[1]
            with socket.create_connection(("127.0.0.1", port), _TIMEOUT_SECONDS):
                listener.settimeout(_TIMEOUT_SECONDS)
                listener.accept()[0].close()
    except OSError as error:
        return Row(what, CheckState.MISSING, str(error), "The router needs TCP to reach sidecars and workers.", needed=True)
    return Row(what, CheckState.OK, "listening and connecting work", needed=True)


def open_files() -> Row:
    """Check the hard open-file limit, to which routers and sidecars raise their own. It bounds the number of connections."""
    what = "open files"
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    why = f"limited to {limit:,} per process"
    if limit >= _MIN_OPEN_FILES or limit == resource.RLIM_INFINITY:
        return Row(what, CheckState.OK, why)
    hint = "For hundreds of peers or streams, raise the hard limit: `ulimit -Hn` as root, or LimitNOFILE in the systemd unit."
    return Row(what, CheckState.SLOW, why, hint)


def http_port(host: str, port: int) -> Row:
    """Check that the router's HTTP server can listen on ``host`` and ``port``."""
    what = f"port {port}"
    try:
        if not 0 <= port <= 65535:
            raise OSError("ports are 0 to 65535")
        found = socket.getaddrinfo(host, str(port), type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)[0]
        with socket.socket(found[0], found[1]) as listener:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.bind(found[4])
            listener.listen()
    except OSError as error:
        why = f"the router cannot listen on {host}: {error}"
        return Row(
            what, CheckState.MISSING, why, "Choose another --host or --port, or stop the process that uses it.", needed=True
        )
    if why := explain_local_name(host):
        return Row(what, CheckState.MISSING, why, "Give --host an IP address, or correct /etc/hosts.", needed=True)
    return Row(what, CheckState.OK, f"available on {host} for the router's HTTP API", needed=True)


def ipv6() -> Row:
    """Check that a socket can bind to the IPv6 loopback address."""
    try:
        with socket.socket(socket.AF_INET6, socket.SOCK_STREAM) as one:
            one.bind(("::1", 0))
    except OSError as error:
        return Row("IPv6", CheckState.MISSING, str(error), "Needed only for peers that have no IPv4 address.")
    return Row("IPv6", CheckState.OK, "[::1] can be bound")


def directory(target: str) -> Row:
    """Check that the cluster directory at ``target`` responds, and that a Redis allows all that kvferry does there.

    The result also names sidecars that cannot reach a peer's data port. Credentials are redacted from it.
    """
    try:
        return asyncio.run(_check_directory(target))
    except KvferryError as error:
        why = ": ".join(redact(part) for part in (error.what, error.why) if part)
        return Row("directory", CheckState.MISSING, why, error.hint, needed=True)


async def _check_directory(target: str) -> Row:
    client = open_directory(target)
    try:
        limitations = []
        if link := getattr(client, "link", None):
            from kvferry.kvstore.directory.redis_check import find_limitations  # The Redis client is an optional dependency.
            from kvferry.kvstore.directory.redis_url import require_protected_redis

            limitations = await find_limitations(link)
            require_protected_redis(target)
        findings = [redact(each.what) for each in limitations]
        hint = " ".join(each.hint for each in limitations)
        if not all(each.is_tolerated for each in limitations):
            return Row("directory", CheckState.MISSING, "; ".join(findings), hint, needed=True)
        nodes = await client.nodes()
    finally:
        await client.close()
    if closed := sorted(describe_unreachable_peers(node) for node in nodes if node.unreachable_peers):
        findings += closed[:_MAX_NAMED_SIDECARS]
        hint = f"{hint} Open the data ports to all sidecars, or correct their --data-advertise.".strip()
    why = "; ".join([f"{redact(target)} is reachable and lists {format_count(len(nodes), 'node')}", *findings])
    return Row("directory", CheckState.SLOW if findings else CheckState.OK, why, hint, needed=True)


def _listen(path: Path) -> socket.socket:
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        listener.bind(str(path))
        listener.listen()
        listener.settimeout(_TIMEOUT_SECONDS)
    except OSError:
        listener.close()
        raise
    return listener


def _pass_descriptor(listener: socket.socket) -> None:
    """Send a file descriptor through ``listener``. Raises OSError unless the same open file arrives."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as sender:
        sender.settimeout(_TIMEOUT_SECONDS)
        sender.connect(listener.getsockname())
        with listener.accept()[0] as receiver, tempfile.TemporaryFile() as file:
            receiver.settimeout(_TIMEOUT_SECONDS)
            socket.send_fds(sender, [b"x"], [file.fileno()])
            _, fds, _, _ = socket.recv_fds(receiver, 1, 1)
            try:
                if not fds or not os.path.sameopenfile(fds[0], file.fileno()):
                    raise ConnectionError("the message arrived without the descriptor")
            finally:
                for fd in fds:
                    os.close(fd)
