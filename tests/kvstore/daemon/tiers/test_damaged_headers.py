"""A bit flips in the header of a disk's index, written by this release or by one without checksums there."""

import contextlib
from random import Random

import pytest

from kvferry.control import Lease
from kvferry.errors import ConfigError
from kvferry.kvstore.disk.files import DiskFiles, DiskFolder
from kvferry.kvstore.disk.formats import find_format
from kvferry.kvstore.disk.records import describe
from kvferry.proto.codec import api
from tests.kvstore.daemon.conftest import LAYOUT, WORKER, chain, restart

DESCRIPTION = describe(LAYOUT, WORKER.fingerprint)


def flip(data, offset, bit):
    return data[:offset] + bytes([data[offset] ^ 1 << bit]) + data[offset + 1 :]


def test_sidecar_repairs_a_damaged_disk_index_header_at_start_and_keeps_its_blocks(start_sidecar, attach, tmp_path):
    worker = attach(start_sidecar(disk_dir=tmp_path / "disk", disk_bytes=8 * 4160))
    worker.store(keys := chain("kept", 3))
    worker.sidecar.stop()
    index = tmp_path / "disk/index"
    intact = index.read_bytes()
    index.write_bytes(flip(intact, intact.index(b"heads"), 0))
    assert len(restart(worker, attach).call(api.LEASE, Lease("reader", keys))) == 3
    assert index.read_bytes() == intact


def test_any_single_flipped_bit_in_a_header_is_repaired(tmp_path, run_seed):
    DiskFiles(tmp_path, DESCRIPTION, LAYOUT.block_bytes, 0).close()
    intact = (tmp_path / "index").read_bytes()
    random = Random(run_seed)
    for offset in (*random.sample(range(len(intact.rstrip())), 40), 2000, 4095):
        (tmp_path / "index").write_bytes(flip(intact, offset, random.randrange(8)))
        DiskFolder(tmp_path).close()
        assert find_format(tmp_path, DESCRIPTION) == tmp_path


@pytest.mark.parametrize(("text", "bit"), [(b"1}  ", 1), (b"heads", 0), (b'token"', 2), (b"{", 3), (b"   ", 0)])
def test_disk_header_from_an_earlier_release_is_repaired_after_a_bit_flip_in_its_json(tmp_path, text, bit):
    (tmp_path / "index").write_bytes(flip(DESCRIPTION, DESCRIPTION.index(text), bit))
    DiskFolder(tmp_path).close()
    assert find_format(tmp_path, DESCRIPTION) == tmp_path


def test_garbled_field_name_in_a_header_is_not_mistaken_for_a_newer_format(tmp_path):
    (tmp_path / "index").write_bytes(DESCRIPTION.replace(b"heads", b"xxxxx"))
    with contextlib.closing(DiskFolder(tmp_path)):
        assert find_format(tmp_path, DESCRIPTION) is None


def test_valid_header_of_a_newer_format_version_is_refused_and_not_repaired_as_a_bit_flip(tmp_path):
    DiskFiles(tmp_path, DESCRIPTION.replace(b'"version": 1', b'"version": 3'), LAYOUT.block_bytes, 0).close()
    with pytest.raises(ConfigError, match="format version 3"):
        DiskFolder(tmp_path)
