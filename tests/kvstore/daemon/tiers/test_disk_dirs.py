"""The disk directories of a pool that several ranks share."""

from dataclasses import replace

from kvferry.control import Lease
from kvferry.kvstore.daemon.blocks import slots
from kvferry.kvstore.disk.records import DESCRIPTION_BYTES, read_records
from kvferry.proto.codec import api
from tests.kvstore.daemon.conftest import POOL, WORKER, chain
from tests.workers.conftest import wait_until


def test_blocks_are_striped_over_the_ranks_drives_and_survive_a_switch_to_another_model_and_back(
    start_sidecar, attach, tmp_path, monkeypatch
):
    monkeypatch.setattr(slots, "BATCH_BYTES", 2 * 4096)
    sidecar = start_sidecar(store_bytes="64KiB", disk_dir=tmp_path / "drive{rank}", disk_bytes=8 * 4160)
    other = replace(WORKER, fingerprint=replace(WORKER.fingerprint, revision="other"))
    keys = chain("first", 6)
    for info, own in ((WORKER, keys), (other, chain("second", 18))):
        worker = attach(sidecar, num_ranks=3, worker=info)
        worker.store(own)
        worker.wait_for_disk(len(own))
        assert worker.status().disk.room == 24
        worker.close()
        wait_until(lambda: sidecar.status(POOL).info.worker is None)
    for rank in range(3):
        records = read_records((tmp_path / f"drive{rank}" / "index").read_bytes()[DESCRIPTION_BYTES:])
        assert tuple(record.key for record in records) == keys[2 * rank : 2 * rank + 2]
    assert sum(path.stat().st_size for path in tmp_path.glob("drive*/**/blocks")) == 24 * 4096
    assert len(attach(sidecar, num_ranks=3).call(api.LEASE, Lease("reader", keys))) == 6
