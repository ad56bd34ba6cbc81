"""Real sidecars with a bucket that is slow, expires objects or refuses requests."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus

import pytest

from kvferry.clock import SystemClock
from kvferry.control import EvictPrompt, Lease
from kvferry.errors import DeadlineExceededError, PeerUnavailableError
from kvferry.kvstore.daemon.tiers import object_uploads, objects
from kvferry.kvstore.objects import bucket
from kvferry.proto.codec import api
from tests.fakes import s3
from tests.kvstore.daemon.conftest import POOL, chain
from tests.workers.conftest import wait_until

KEYS = chain("conversation", 32)


@pytest.fixture(autouse=True)
def server(monkeypatch, tmp_path):
    monkeypatch.setattr(bucket, "_METADATA_SECONDS", 60.0)
    monkeypatch.setattr(objects, "_READ_SECONDS", 60.0)
    monkeypatch.setattr(object_uploads, "_POLL_SECONDS", 0.01)
    with s3.serving(monkeypatch, tmp_path) as server:
        yield server


@pytest.fixture
def start_worker(start_sidecar, attach):
    return lambda: attach(start_sidecar(object_url=s3.URL))


def upload(worker, keys):
    worker.store(keys)
    wait_until(lambda: (use := worker.status().objects) and use.written == len(keys))
    return worker


def read(worker, keys):
    return len(worker.call(api.LEASE, Lease(keys[0].hex(), keys)))


def test_uploads_wait_for_a_slow_identity_provider(server, start_worker, monkeypatch):
    monkeypatch.setattr(bucket, "_METADATA_SECONDS", 0.02)
    server.before = lambda _, path: time.sleep(0.2 * (path == "/identity"))
    upload(start_worker(), KEYS)
    assert len(server.objects) == 4


async def test_access_token_that_arrives_after_a_lookup_timed_out_is_reused_by_the_next_lookup(server, monkeypatch):
    issue = threading.Event()
    paths = []
    server.before = lambda _, path: (paths.append(path), issue.wait(60))
    store = bucket.Bucket(s3.URL, SystemClock())
    monkeypatch.setattr(bucket, "_METADATA_SECONDS", 0.05)
    with pytest.raises(DeadlineExceededError):
        await store.has("first")
    issue.set()
    monkeypatch.setattr(bucket, "_METADATA_SECONDS", 60.0)
    assert not await store.has("second")
    assert paths.count("/identity") == 1


@pytest.mark.parametrize(("last_block", "use"), [(7, "extend"), (15, "read"), (23, "repeat")])
def test_an_expired_object_of_a_prefix_in_use_is_uploaded_again(server, start_worker, last_block, use):
    worker = upload(start_worker(), KEYS[:24])
    del server.objects[next(path for path in server.objects if path.endswith(KEYS[last_block].hex()))]
    keys = KEYS if use == "extend" else KEYS[:24]
    if use == "read":
        read(worker, keys)
    else:
        worker.store(keys)
    worker.sidecar.stop()
    assert read(start_worker(), keys) == len(keys)


def test_reading_a_prefix_from_the_bucket_refreshes_only_its_old_objects_against_expiry(server, start_worker):
    upload(start_worker(), KEYS)
    path, (content, _) = next(iter(server.objects.items()))
    server.objects[path] = (content, time.time() - 20 * 3600)
    before = dict(server.objects)
    other = start_worker()
    assert read(other, KEYS) == len(KEYS)
    other.sidecar.stop()
    assert [each for each in before if server.objects[each] != before[each]] == [path]


def test_sixteen_restores_read_from_the_bucket_concurrently(server, start_worker):
    prompts = [chain(str(number), 8) for number in range(16)]
    writer = start_worker()
    for keys in prompts:
        writer.store(keys)
    writer.sidecar.stop()
    reader = start_worker()
    all_reading = threading.Barrier(len(prompts), timeout=10)
    server.before = lambda method, path: method == "GET" and path in server.objects and all_reading.wait()
    with ThreadPoolExecutor(len(prompts)) as threads:
        assert list(threads.map(lambda keys: read(reader, keys), prompts)) == [8] * len(prompts)


def test_a_client_keeps_waiting_for_a_restore_that_makes_progress(server, start_worker, monkeypatch):
    upload(start_worker(), KEYS)
    reader = start_worker()
    delays = {KEYS[-1].hex(): 2.0}
    server.before = lambda method, path: method == "GET" and time.sleep(delays.pop(path[-32:], 0))
    monkeypatch.setattr(objects, "_READ_SECONDS", 1.0)
    assert read(reader, KEYS) == len(KEYS)


@pytest.mark.parametrize(("denied", "num_left"), [({"HEAD", "GET", "PUT", "POST", "DELETE"}, 4), ({"HEAD", "GET"}, 0)])
def test_eviction_that_the_bucket_denies_reports_the_403_instead_of_a_missing_prefix(server, start_worker, denied, num_left):
    worker = upload(start_worker(), KEYS)
    server.denied_methods = denied
    with pytest.raises(PeerUnavailableError, match="403"):
        worker.sidecar.call(api.EVICT_PROMPT, EvictPrompt(object_keys=KEYS), POOL)
    assert len(server.objects) == num_left


def test_eviction_needs_no_permission_to_list_the_bucket(server, start_worker):
    server.missing_status = HTTPStatus.FORBIDDEN
    worker = upload(start_worker(), KEYS[:16])
    assert [worker.sidecar.call(api.EVICT_PROMPT, EvictPrompt(object_keys=KEYS), POOL) for _ in range(2)] == [16, 0]
    assert not server.objects
