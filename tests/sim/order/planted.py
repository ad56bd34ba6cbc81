"""Bugs that the simulation must find. Each has the function that it replaces, the replacement, and the violation's first word."""

from dataclasses import replace
from itertools import islice
from unittest import mock

from kvferry.kvstore.daemon.order import updates
from kvferry.kvstore.daemon.order.exchange import Exchange
from kvferry.kvstore.daemon.order.state import Order
from kvferry.kvstore.order import neighbors
from kvferry.kvstore.order.watermarks import Watermarks

_merge_watermark = Watermarks.merge
_read_all = updates._read_all


async def _do_nothing(*_):
    pass


def _merge_without_loss(watermarks, log_id, mark):
    return _merge_watermark(watermarks, log_id, mark._replace(lost_put=0, lost_delete=0))


def _read_without_late(*arguments):
    update, ends = _read_all(*arguments)
    return replace(update, late=b""), ends


PLANTED = {
    "failed_neighbors_are_not_replaced": (neighbors, "_walk", lambda following, _: islice(following, 1), "unreached|unnoticed"),
    "no_heartbeats": (Exchange, "_needs_check", lambda *_: False, "unreached|unnoticed"),
    "late_changes_are_not_passed_on": (updates, "_read_all", _read_without_late, "unnoticed"),
    "losses_are_not_passed_on": (Watermarks, "merge", _merge_without_loss, "unnoticed"),
    "no_watermarks": (Order, "renew_watermark", lambda _: None, "needless doubt|unnoticed"),
    "sidecar_serves_before_it_catches_up": (Exchange, "_request_changes", _do_nothing, "early"),
}


def plant(name):
    """Return a context in which the product has this bug."""
    owner, attribute, replacement, _ = PLANTED[name]
    return mock.patch.object(owner, attribute, replacement)
