"""Checks that what a release has replaced, deleted or erased stays dead, and that the rest still hits. Never re-record it."""

import shutil

import numpy as np
import pytest

from tests.compat import erased, snapshots, stores
from tests.workers.conftest import wait_until

pytestmark = pytest.mark.parametrize("release", snapshots.list_releases("erased"))


@pytest.fixture
def restore(tmp_path, release):
    """Return a function that copies the files that match ``pattern`` from one stage of a recording."""
    (tmp_path / "s").mkdir(mode=0o700)

    def copy(stage, pattern):
        source = snapshots.RELEASED / release / "erased" / stage
        paths = [path for path in source.glob(pattern) if path.is_file()]
        assert paths
        for path in paths:
            target = tmp_path / path.relative_to(source)
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(path, target)

    return copy


def assert_hit(sidecar, tenant, prompt):
    with erased.open_tenant(sidecar, tenant) as client:
        wait_until(lambda: np.array_equal(client.get(erased.list_tokens(prompt)), erased.KV))


def test_floors_and_changes_decode_to_their_recorded_contents(release):
    current = erased.describe_files(snapshots.RELEASED / release)
    assert list(snapshots.find_changes(snapshots.load("order", release), current)) == []


@pytest.mark.parametrize("tier", ["disk", "objects"])
def test_copies_from_before_an_erase_hit_without_its_record(tmp_path, restore, tier):
    restore("blocks/before", f"{tier}/**/*")
    with erased.run_sidecar(tmp_path) as sidecar:
        assert_hit(sidecar, "erased", 0)


@pytest.mark.parametrize("tier", ["disk", "objects"])
@pytest.mark.parametrize("record", ["disk/*/order.state", "s/order.state", "objects/erasures"])
def test_each_record_of_an_erase_hides_earlier_copies_of_its_tenant_only(tmp_path, restore, tier, record):
    restore("blocks/before", f"{tier}/**/*")
    restore("blocks/after", record)
    with erased.run_sidecar(tmp_path) as sidecar:
        assert_hit(sidecar, "spared", 0)
        with erased.open_tenant(sidecar, "erased") as client:
            assert np.asarray(client.get(erased.list_tokens(0))).size == 0


@pytest.mark.parametrize("tier", ["disk", "objects"])
def test_blocks_that_were_stored_after_an_erase_still_hit(tmp_path, restore, tier):
    restore("blocks/after", f"{tier}/**/*")
    with erased.run_sidecar(tmp_path) as sidecar:
        assert_hit(sidecar, "erased", 1)
        assert_hit(sidecar, "spared", 0)


@pytest.mark.parametrize(
    ("record", "values"),
    [
        (None, [b"old", b"old", b"old"]),
        ("disk/*/order.*", [b"old", None, None]),
        ("s/order.*", [b"old", None, None]),
        ("**/*", [b"old", b"new", None]),
    ],
)
def test_log_hides_earlier_copies_of_replaced_and_deleted_values(tmp_path, restore, record, values):
    restore("values/before", "disk/**/*")
    if record:
        restore("values/after", record)
    with erased.run_sidecar(tmp_path) as sidecar, stores.open_values(sidecar, "plain") as client:
        wait_until(lambda: client.get_value("kept"))
        assert client.get_values(erased.KEYS) == values


@pytest.mark.parametrize(("stage", "value"), [("before", b"old"), ("after", b"")])
def test_remove_all_hides_earlier_copies_of_its_tenant_only(tmp_path, restore, stage, value):
    restore("mooncake/before", "disk/**/*")
    restore(f"mooncake/{stage}", "disk/*/order.state")
    with erased.run_sidecar(tmp_path) as sidecar:
        with stores.open_mooncake(sidecar, "spared") as store:
            wait_until(lambda: store.get("key") == b"old")
        with stores.open_mooncake(sidecar, "erased") as store:
            assert store.get("key") == value
