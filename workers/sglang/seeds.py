"""Identifies weights that SGLang has copied from a running instance, the *seed* (``--load-format remote_instance``).

Hashing the local checkpoint would not identify them: it may have no weight files, or other ones than the seed has loaded. Nor is
the seed's word enough. It may have been updated since the copy, and SGLang copies only parameters, without the buffers and
scales that other loaders fill in. Each rank of the seed therefore labels its identity with a checksum of what it has loaded, and
the copy takes that identity only if all of its ranks have the same checksums.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from contextlib import closing
from dataclasses import dataclass
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException

import msgspec

log = logging.getLogger(__name__)

LABEL_ACTION = "kvferry_labels"
"""The action of SGLang's ``/weights_checker`` to which a seed responds with its labels."""

_REPLICA_SEPARATOR = " | "  # SGLang joins the messages of data-parallel replicas with this.
_REQUEST_SECONDS = 120.0


class Origin(msgspec.Struct, frozen=True):
    """The identity of an instance's weights.

    Attributes:
        settings: A hash of the model's configuration, dtype and quantization, which determine what the tensors mean.
        revision: That of the instance's fingerprint.
        version: Its ``weight_version``, or None if that does not describe the weights.
    """

    settings: str
    revision: str
    version: str | None


class Label(msgspec.Struct, frozen=True):
    """One rank's identity, with a checksum of its weights and its place among the ranks, or None if they cannot be read."""

    origin: Origin
    checksum: str | None


class _Response(msgspec.Struct):
    message: str


@dataclass(frozen=True, slots=True)
class Seed:
    """The HTTP address of the instance from which SGLang copies, and the admin key that SGLang sends to it."""

    host: str
    port: int
    admin_key: str | None

    def fetch_labels(self) -> list[Label]:
        """Return the labels of the seed's ranks. If it gives none, log why."""
        headers = {"content-type": "application/json"}
        if self.admin_key:
            headers["authorization"] = f"Bearer {self.admin_key}"
        try:
            with closing(HTTPConnection(self.host, self.port, timeout=_REQUEST_SECONDS)) as connection:
                connection.request("POST", "/weights_checker", msgspec.json.encode({"action": LABEL_ACTION}), headers)
                response = connection.getresponse()
                body = response.read()
            if response.status == HTTPStatus.OK:
                return _decode_labels(body)
            why = f"status {response.status}, {body[:200]!r}"
        except (OSError, HTTPException, msgspec.DecodeError) as error:
            why = repr(error)
        log.warning("The seed instance has not identified its weights (%s). It needs kvferry and the same admin key.", why)
        return []


def encode_labels(labels: Sequence[Label]) -> str:
    """Return the message with which one data-parallel replica responds."""
    text = msgspec.json.encode(labels).decode()
    return text.replace("|", r"\u007c")  # A version may contain the separator.


def find_origin(labels: Iterable[Label], checksums: Sequence[str | None]) -> Origin | None:
    """Return the identity under which the seed has the weights of all ranks with these ``checksums``, or None."""
    origins: dict[str | None, Origin] = {label.checksum: label.origin for label in labels if label.checksum is not None}
    found = {origins.get(checksum) for checksum in checksums}
    return found.pop() if len(found) == 1 else None


def _decode_labels(body: bytes) -> list[Label]:
    message = msgspec.json.decode(body, type=_Response).message
    labels = []
    for replica in message.split(_REPLICA_SEPARATOR):
        labels += msgspec.json.decode(replica, type=list[Label])
    return labels
