"""Serves a peer's request to test RDMA routes. That takes seconds, so it runs on a thread of its own."""

from __future__ import annotations

import contextlib
import logging
import socket
import threading
from collections.abc import Sequence
from dataclasses import replace

from kvferry.errors import KvferryError
from kvferry.transfer.protocol.sockets import discard_some, send_with_descriptors
from kvferry.transfer.protocol.wire import Identity, TrialRequest, Welcome, encode
from kvferry.transfer.verbs.adapters import Adapters
from kvferry.transfer.verbs.routes.survey import ServedSurvey

log = logging.getLogger(__name__)

_HOLD_SECONDS = 5.0
"""How long the receiver keeps its test queue pairs open for a peer that is testing RDMA routes."""


def serve_survey(sock: socket.socket, identity: Identity, adapters: Adapters, requests: Sequence[TrialRequest]) -> None:
    """Start answering a peer's request to test RDMA routes. The caller still owns ``sock``, and may close it."""
    welcome = Welcome(identity, addresses=adapters.list_addresses(), port_problem=adapters.explain())
    with contextlib.ExitStack() as cleanup:
        survey = cleanup.enter_context(contextlib.closing(ServedSurvey(adapters, requests)))
        if not survey.requests:
            send_with_descriptors(sock, encode(welcome), [])
            return
        # Rescan the local RDMA ports, because a change on this host may be why the peer is testing its routes.
        adapters.request_scan()
        own = cleanup.enter_context(sock.dup())
        threading.Thread(target=_respond, args=(own, welcome, survey), name="kvferry-trial", daemon=True).start()
        cleanup.pop_all()


def _respond(sock: socket.socket, welcome: Welcome, survey: ServedSurvey) -> None:
    try:
        with sock, contextlib.closing(survey):
            send_with_descriptors(sock, encode(replace(welcome, survey=survey.connect())), [])
            # Keep the test queue pairs open until the peer closes the connection, which means that it has finished testing.
            with contextlib.suppress(OSError):
                discard_some(sock, _HOLD_SECONDS)
    except (KvferryError, OSError) as error:
        log.debug("cannot respond to a survey of RDMA routes: %s", error)
