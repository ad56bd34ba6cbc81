"""An erase does all that a bucket allows, and has status 0 only if no copy remains."""

import re
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus

import pytest

from kvferry.router.admin.control import erasing
from tests.fakes import s3
from tests.kvstore.daemon.erasing.markers import FOLDER, count_in_files, make_marker, make_objects
from tests.workers.conftest import wait_until


@pytest.fixture
def bucket(monkeypatch, tmp_path):
    with s3.serving(monkeypatch, tmp_path) as server:
        server.may_list = True
        yield server


@pytest.fixture
def sidecar(bucket, erase, start_sidecar):
    return start_sidecar(object_url=s3.URL)


def fill(bucket, tenant, num_objects, folder=FOLDER):
    objects = make_objects(tenant, num_objects, folder)
    for name, content in objects.items():
        bucket.put(f"/bucket/{name}", content)
    return list(objects)


def list_left(bucket, names):
    return [name for name in names if f"/bucket/{name}" in bucket.objects]


def deny(bucket, operations, names):
    bucket.refuse = lambda operation, name: operation in operations and name in names and HTTPStatus.FORBIDDEN


def write_files(root, contents):
    for name, content in contents.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(content)


def test_files_of_interrupted_uploads_are_erased(erase, start_sidecar, tmp_path):
    root = tmp_path / "a bucket"
    staged = [f"{FOLDER}/{'0' * 32}#1", f"{FOLDER}/{'0' * 32}.tail0#12", f"{FOLDER}/{'1' * 12}/{'1' * 32}.short#2"]
    write_files(root, dict.fromkeys(staged, make_marker("acme")))
    write_files(root, make_objects("globex", 2) | {f"{FOLDER}/notes#1": make_marker("globex")})
    assert erase([start_sidecar(object_url=root)], "--tenant=acme")[0] == 0
    assert count_in_files(root, "acme") == 0
    assert count_in_files(root, "globex") == 3


def test_unreadable_entry_of_a_directory_is_named_and_the_rest_is_erased(erase, start_sidecar, tmp_path):
    root = tmp_path / "bucket"
    write_files(root, make_objects("acme", 20))
    loop = root / FOLDER / ("0" * 12)
    loop.symlink_to(loop.name)  # Unlike a permission, this also stops root.
    sidecar = start_sidecar(object_url=root)
    status, output = erase([sidecar], "--tenant=acme")
    assert status == 1
    assert f"1 folder cannot be searched ({FOLDER}/{loop.name})" in output
    assert list(loop.parent.iterdir()) == [loop]
    loop.unlink()
    assert erase([sidecar], "--tenant=acme")[0] == 0


@pytest.mark.parametrize("url", [s3.URL, "gs://bucket"])
def test_erase_fails_until_versioning_is_off_and_the_versions_are_gone(bucket, erase, start_sidecar, url):
    bucket.is_versioned = True
    names = fill(bucket, "acme", 20)
    sidecar = start_sidecar(object_url=url)
    status, output = erase([sidecar], "--tenant=acme")
    assert status == 1
    assert f"{url} has versioning" in output
    assert not list_left(bucket, names)

    bucket.is_versioned = False
    sidecar.stop()
    sidecar.start()
    status, output = erase([sidecar], "--tenant=acme")
    assert status == 1
    assert f"has kept versions of deleted objects, such as {FOLDER}/" in output
    assert "Found no blocks" not in output
    assert erase([sidecar], "--tenant=globex")[0] == 0
    bucket.versions.clear()
    assert erase([sidecar], "--tenant=acme")[0] == 0


def test_version_that_cannot_be_checked_holds_up_only_its_tenant(bucket, erase, sidecar):
    bucket.is_versioned = True
    names = fill(bucket, "acme", 3)
    bucket.is_versioned = False
    fill(bucket, "globex", 3)
    bucket.refuse = lambda _, name: name in names and not list_left(bucket, [name]) and HTTPStatus.BAD_REQUEST
    status, output = erase([sidecar], "--tenant=acme")
    assert status == 1
    assert "400 Bad Request" in output
    assert erase([sidecar], "--tenant=globex")[0] == 0


def test_unreadable_object_of_another_tenant_is_named_and_the_rest_is_erased(bucket, erase, sidecar):
    erased = fill(bucket, "acme", 200)
    kept = fill(bucket, "globex", 200)
    reads = Counter()
    bucket.before = lambda method, path: method != "DELETE" and reads.update([path.removeprefix("/bucket/")])
    deny(bucket, ("GET", "HEAD"), [kept[20]])
    status, output = erase([sidecar], "--tenant=acme")
    assert status == 1
    assert list_left(bucket, erased + kept) == kept
    assert f"1 object cannot be read or deleted ({kept[20]})" in output
    wait_until(lambda: reads[kept[20]] > 2)
    assert {reads[name] for name in erased + kept if name != kept[20]} == {1}


@pytest.mark.parametrize("num_locked", [1, pytest.param(130, marks=pytest.mark.extended)])
def test_locked_objects_hold_up_only_their_tenant_and_go_once_they_are_unlocked(bucket, erase, sidecar, num_locked):
    names = fill(bucket, "acme", num_locked + 5)
    others = fill(bucket, "globex", 5)
    deny(bucket, ("DELETE",), names[:num_locked])
    status, output = erase([sidecar], "--tenant=acme")
    assert status == 1
    assert "403 Forbidden" in output
    assert erase([sidecar], "--tenant=globex")[0] == 0
    assert list_left(bucket, names + others) == names[:num_locked]
    deny(bucket, (), ())
    wait_until(lambda: not list_left(bucket, names))


def test_folder_that_cannot_be_listed_is_named_and_the_others_are_erased(bucket, erase, sidecar):
    hidden = fill(bucket, "acme", 2)
    others = fill(bucket, "acme", 2, FOLDER.replace("a", "c"))
    bucket.refuse = lambda operation, name: operation == "LIST" and name.startswith(FOLDER) and HTTPStatus.NOT_FOUND
    status, output = erase([sidecar], "--tenant=acme")
    assert status == 1
    assert f"1 folder cannot be searched ({FOLDER})" in output
    assert list_left(bucket, hidden + others) == hidden


WRONG_LISTINGS = {
    "no token": lambda text, _: text.replace("NextContinuationToken", "NextMarker"),
    "error page": lambda text, query: "<Error><Code>InternalError</Code></Error>" if "continuation-token" in query else text,
    "no folders": lambda text, query: "<html></html>" if "delimiter" in query else text,
    "no sizes": lambda text, _: re.sub(r"<Size>\d+", "<Size>0", text),
    "stale sizes": lambda text, _: re.sub(r"<Size>\d+", "<Size>9", text),
}


@pytest.mark.parametrize("defect", WRONG_LISTINGS)
def test_wrong_listing_neither_spares_the_tenant_nor_harms_another(bucket, erase, sidecar, monkeypatch, defect):
    monkeypatch.setattr(s3, "_PAGE_OBJECTS", 3)
    bucket.edit_listing = WRONG_LISTINGS[defect]
    erased = fill(bucket, "acme", 5)
    kept = fill(bucket, "globex", 5)
    for flag in ("--tenant=acme", "--no-tenant"):
        assert erase([sidecar], flag)[0] == 0
        assert list_left(bucket, erased + kept) == kept


def test_error_page_does_not_pass_for_an_empty_bucket(bucket, erase, sidecar):
    bucket.edit_listing = lambda *_: "<html><body>Maintenance</body></html>"
    fill(bucket, "acme", 1)
    status, output = erase([sidecar], "--tenant=acme")
    assert status == 1
    assert "its listing omits objects that exist" in output
    assert "check its name" not in output


def test_store_needs_no_bulk_delete(bucket, erase, sidecar):
    bucket.denied_methods = {"POST"}
    names = fill(bucket, "acme", 2)
    assert erase([sidecar], "--tenant=acme")[0] == 0
    assert not list_left(bucket, names)


def test_throttled_deletes_and_listings_are_retried_from_where_they_failed(bucket, erase, start_sidecar, monkeypatch):
    monkeypatch.setenv("AWS_DISABLE_BULK_DELETE", "false")  # obstore would retry a plain DELETE by itself.
    sidecar = start_sidecar(object_url=s3.URL)
    erased = fill(bucket, "acme", 2)
    kept = fill(bucket, "globex", 310)
    requests = Counter()

    def throttle(operation, name):
        requests[operation, name] += 1
        is_later_page = operation == "LIST" and name in erased + kept
        requests["later pages"] += is_later_page
        is_first_delete = operation == "DELETE" and requests[operation, name] == 1
        return (is_first_delete or (is_later_page and requests["later pages"] <= 8)) and HTTPStatus.SERVICE_UNAVAILABLE

    bucket.refuse = throttle
    assert erase([sidecar], "--tenant=acme")[0] == 0
    assert list_left(bucket, erased + kept) == kept
    assert {requests["GET", name] for name in erased + kept} == {1}


def test_objects_are_erased_even_if_the_ledger_cannot_be_written(bucket, erase, sidecar):
    names = fill(bucket, "acme", 3)
    deny(bucket, ("PUT",), ["erasures"])
    assert erase([sidecar], "--tenant=acme")[0] == 1
    assert not list_left(bucket, names)


def test_three_sidecars_erase_with_one_write_per_second_and_warn_of_soft_delete(bucket, erase, start_sidecar):
    written_at = {}

    def limit_writes(operation, name):
        if operation == "PUT":
            if time.monotonic() < written_at.get(name, 0) + 1:
                return HTTPStatus.TOO_MANY_REQUESTS
            written_at[name] = time.monotonic()
        return None

    bucket.refuse = limit_writes
    names = fill(bucket, "acme", 5)
    sidecars = [start_sidecar(node=f"store-{number}", object_url="gs://bucket") for number in range(3)]
    status, output = erase(sidecars, "--tenant=acme")
    assert status == 0, output
    assert output.count("soft delete") == 1
    assert not list_left(bucket, names)


def test_restarted_sidecar_resumes_the_scan_while_the_command_waits(bucket, erase, start_sidecar, tmp_path, monkeypatch):
    monkeypatch.setattr("kvferry.kvstore.objects.bucket._PAGE_OBJECTS", 8)
    monkeypatch.setattr("kvferry.kvstore.daemon.erasing.objects._SYNC_SECONDS", 0.05)
    monkeypatch.setattr("kvferry.kvstore.daemon.erasing.shared_ledger._CLAIM_SECONDS", 0.0)
    kept = fill(bucket, "globex", 12)
    names = sorted(kept + fill(bucket, "acme", 12))
    reads = Counter()
    has_stopped = threading.Event()
    summaries = []
    show_progress = erasing._show_progress

    def record_progress(operation, *arguments):
        show_progress(operation, *arguments)
        summaries.append(operation.summary)

    def hold_last_page(method, path):
        name = path.removeprefix("/bucket/")
        reads[name] += method != "DELETE"
        if name in names[16:]:
            has_stopped.wait(60)

    monkeypatch.setattr(erasing, "_show_progress", record_progress)
    bucket.before = hold_last_page
    sidecar = start_sidecar(object_url=s3.URL, listen=f"unix:{tmp_path}/control")
    with ThreadPoolExecutor() as threads:
        command = threads.submit(erase, [sidecar], "--tenant=acme")
        wait_until(lambda: any("16 objects scanned" in each for each in summaries))
        wait_until(lambda: names[15].encode() in bucket.objects["/bucket/erasures"][0])
        sidecar.stop()
        has_stopped.set()
        sidecar.start()
        assert command.result()[0] == 0
    assert list_left(bucket, names) == kept
    assert {reads[name] for name in names[:16]} == {1}
