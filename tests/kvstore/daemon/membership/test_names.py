"""The default names of sidecars in containers. tests/system/net/test_hosts.py has real ones."""

import secrets
from unittest import mock

import pytest

from kvferry.kvstore.daemon.membership import names
from kvferry.kvstore.daemon.membership.names import reserve_name


@pytest.fixture
def name():
    return secrets.token_hex(8)  # The locks cover the whole host.


@pytest.mark.parametrize(
    ("first", "second"),
    [("head:7000", "10.0.0.1:7000"), ("unix:/run/d.sock", "unix:/mnt/d.sock"), ("redis://a:6379", "redis://u:p@b:6379?db=0")],
)
def test_names_differ_however_the_directory_is_spelled_and_return_after_a_restart(name, first, second):
    with reserve_name(name, first) as one:
        for _ in range(2):
            with reserve_name(name, second) as other:
                assert (one, other) == (name, f"{name}-2")
    with reserve_name(name, second) as restarted:
        assert restarted == name


def test_sidecars_of_different_fleets_keep_their_name(name):
    with reserve_name(name, "head:7000") as one, reserve_name(name, "head:7001") as other:
        assert one == other == name


def test_names_differ_without_a_shared_user_namespace(name):
    """That is also all that release 0.7 shares."""
    with (
        mock.patch.object(names, "_lock_in_kernel", return_value=True),
        reserve_name(name, "head:7000"),
        reserve_name(name, "head:7000") as other,
    ):
        assert other == f"{name}-2"
