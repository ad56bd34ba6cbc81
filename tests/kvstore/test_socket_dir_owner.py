"""The default socket directory is under /tmp, where another user can create it first."""

import os
from unittest import mock

import pytest

from kvferry.control import OpenRank
from kvferry.errors import ConfigError, PeerUnavailableError
from kvferry.kvstore.daemon.attachment.sockets import SocketDir
from kvferry.workers.vllm.sidecar import endpoint


def as_other_user():
    return mock.patch("os.getuid", return_value=os.getuid() + 1)


def test_sidecar_rejects_another_users_directory(tmp_path):
    tmp_path.chmod(0o700)
    with as_other_user(), pytest.raises(ConfigError, match=r"its owner is user.*Choose another --socket-dir"):
        SocketDir(tmp_path)


def test_unreadable_directory_error_has_a_hint(tmp_path):
    with mock.patch("os.open", side_effect=PermissionError), pytest.raises(ConfigError, match="Choose another --socket-dir"):
        SocketDir(tmp_path)


async def test_default_socket_directory_is_retried_if_missing_and_rejected_if_another_user_owns_it(tmp_path, monkeypatch):
    directory = tmp_path / "default"
    monkeypatch.setattr("kvferry.workers.attachment.DEFAULT_SOCKET_DIR", directory)
    engine = endpoint.ConnectorEndpoint(OpenRank("vllm", 0, 0, 1, False), [])
    with pytest.raises(PeerUnavailableError, match="cannot use"):
        await engine.open_pools(directory)
    directory.mkdir()
    with as_other_user(), pytest.raises(ConfigError, match="belongs to user"):
        await engine.open_pools(directory)
