"""Bugs that the simulation must find."""

import math
from dataclasses import dataclass
from types import SimpleNamespace

from kvferry.transfer.engine import Engine
from kvferry.transfer.send.link import Link
from kvferry.transfer.transports.verbs_link import RdmaLink
from kvferry.transfer.verbs.adapters import Adapters
from kvferry.transfer.verbs.connection import Adapter
from kvferry.transfer.verbs.host_region import HostRegion
from kvferry.transfer.verbs.libibverbs import objects
from kvferry.transfer.verbs.port_choice import PortChoice
from kvferry.transfer.verbs.routes import search
from kvferry.transfer.verbs.served import ServedRail
from tests.sim.rails.pool import CheckedGate


@dataclass(frozen=True)
class Bug:
    """Replaces an attribute. ``symptom`` is a part of the violation that must result."""

    owner: object
    name: str
    replacement: object
    symptom: str
    is_failover: bool = False

    def insert(self):
        assert hasattr(self.owner, self.name)
        setattr(self.owner, self.name, self.replacement)


def _do_nothing(*_, **__):
    pass


def _keep_mtu(adapter, port, refresh=Adapter.refresh):
    mtu = getattr(adapter, "mtu", None)
    refresh(adapter, port)
    adapter.mtu = mtu or adapter.mtu


def _keep_first_name(pointer, describe=objects._describe_device):
    device = describe(pointer)
    return device._replace(name=device.first_name)


def _list_first_gid(*arguments, rank_gids=search.rank_gids):
    return rank_gids(*arguments)[:1]


def _skip_quarantine(gate, regions, *arguments, initialize=CheckedGate.__init__):
    def close_window(grant):
        regions.endpoint.close_window(grant)
        return True

    initialize(gate, regions, *arguments)
    gate._endpoint = SimpleNamespace(open_window=regions.endpoint.open_window, close_window=close_window)
    gate.quiet = _do_nothing


def _release_only_live_grants(gate, grant, epoch, quiet=CheckedGate.quiet):
    if grant not in gate.failed:
        quiet(gate, grant, epoch)


_mailboxes = []


def _keep_mailbox(rail):
    rail._queue.close()
    _mailboxes.append(rail)


PLANTED = {
    "ports_are_read_once": Bug(Adapters, "update", _do_nothing, "the rule is broken"),
    "mtu_is_read_once": Bug(Adapter, "refresh", _keep_mtu, "the rule is broken"),
    "name_is_read_once": Bug(objects, "_describe_device", _keep_first_name, "the rule is broken"),
    "one_gid_is_tried": Bug(search, "rank_gids", _list_first_gid, "the rule is broken"),
    "quarantine_never_ends": Bug(CheckedGate, "quiet", _release_only_live_grants, "stay quarantined"),
    "no_quarantine": Bug(CheckedGate, "__init__", _skip_quarantine, "a late write landed"),
    "tcp_is_final": Bug(Engine, "_check_fallback", lambda *_: math.inf, "hand-offs use TCP"),
    "rails_never_move_back": Bug(PortChoice, "is_back", _do_nothing, "rails use"),
    "fallback_is_silent": Bug(Link, "detail", "", "without saying why"),
    "removed_device_stays_open": Bug(Adapters, "_close_retired", _do_nothing, "of removed devices"),
    "mailbox_stays_registered": Bug(ServedRail, "close", _keep_mailbox, "regions stay registered"),
    "replaced_pieces_stay_registered": Bug(HostRegion, "_take_unused", _do_nothing, "regions stay registered"),
    "stalls_are_ignored": Bug(RdmaLink, "_fail_over", _do_nothing, "a hand-off took", is_failover=True),
    "stalled_rails_stay": Bug(RdmaLink, "_cut_superseded_rails", _do_nothing, "a hand-off took", is_failover=True),
}
