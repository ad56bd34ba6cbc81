"""Cross traffic and flap counting for link probes."""

from dataclasses import replace

import pytest

from kvferry.kvstore.daemon.links.port_activity import Carriers, _compute_rates, read_byte_counts
from kvferry.transfer.fabric import netlink


class FakePort:
    device = "mlx5_0"
    number = 1
    gids = ()

    def __str__(self):
        return "mlx5_0/1"


def test_cross_traffic_rate_is_computed_from_port_counters_without_the_probes_own_bytes(tmp_path):
    (folder := tmp_path / "sys/class/infiniband/mlx5_0/ports/1/counters").mkdir(parents=True)

    def read(at, sent_words, received_words):
        (folder / "port_xmit_data").write_text(f"{sent_words}\n")
        (folder / "port_rcv_data").write_text(f"{received_words}\n")
        return replace(read_byte_counts([FakePort()], tmp_path), at=at)

    before = read(0, 1000, 1000)
    after = read(2, 2000, 1100)
    assert max(_compute_rates(before, after, "mlx5_0/1", 2000, 0)) == pytest.approx(950)
    assert max(_compute_rates(before, after, "mlx5_0/1", 4000, 0)) == 200
    assert max(_compute_rates(after, read(4, 0, 0), "mlx5_0/1", 0, 0)) == 0, "the counters were reset"


def test_link_flap_count_accumulates_and_resets_once_the_carrier_is_stable(monkeypatch):
    totals = iter([7, 9, 11, 11, 11, 12])
    carriers = Carriers()
    monkeypatch.setattr(netlink, "read_carrier_changes", lambda _: next(totals))
    assert [carriers.count_changes("eth0", now) for now in (0, 20, 25, 34, 36, 90)] == [0, 2, 4, 4, 0, 1]
