"""Serves an engine's report of the features that are off."""

from __future__ import annotations

from typing import Any

import msgspec

from kvferry.common.protocol.features import PATHS, FeatureReport
from kvferry.common.protocol.trails import ACTION_HEADER, FEATURES_HEADER
from kvferry.workers.features.journal import open_journal
from kvferry.workers.resume.asgi import Message, Receive, Send


class ReportEndpoint:
    """Serves the list of disabled features over ASGI. It is a class, because Starlette passes a function a ``Request``."""

    async def __call__(self, scope: Message, _: Receive, send: Send) -> None:
        ours = (ACTION_HEADER.encode(), FEATURES_HEADER.encode())
        repeated = [(name, value) for name, value in scope["headers"] if name in ours]
        report = FeatureReport(open_journal().list_off(), [name.decode() for name, _ in repeated])
        headers = [(b"content-type", b"application/json"), (b"cache-control", b"no-store"), *repeated]
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        await send({"type": "http.response.body", "body": msgspec.json.encode(report)})


def add_report_route(app: Any) -> None:
    """Add the route to an engine's FastAPI application, where the engine's authentication applies to it."""
    for path in PATHS:
        app.add_route(path, ReportEndpoint(), methods=["GET"], include_in_schema=False)
