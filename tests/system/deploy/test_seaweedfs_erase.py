"""An erase through the command and two routers, over three sidecar processes with disks, Redis and SeaweedFS."""

import contextlib
import os
import subprocess
import time

import obstore
from obstore.store import S3Store

from tests.fakes.vllm import free_port
from tests.kvstore.daemon.erasing import markers
from tests.support.redis_server import RedisServer
from tests.system.deploy import seaweedfs
from tests.system.deploy.sidecar_process import KVFERRY, Process
from tests.workers.conftest import wait_until


def test_erasing_a_tenant_removes_all_its_bytes_and_keeps_another_tenants_cache_hits(tmp_path):
    with seaweedfs.running(may_list=True) as vacuum, contextlib.ExitStack() as stack:
        os.environ["KVFERRY_ADMIN_KEY"] = "test-admin-key-0123456789"  # The server's context restores the environment.
        redis = RedisServer(tmp_path)
        stack.callback(redis.kill)

        def start(name, ready, *arguments):
            process = Process(tmp_path / name, ready, *arguments, f"--directory={redis.url}")
            stack.callback(process.stop)
            process.start()
            return process

        def start_sidecar(name):
            flags = [f"--node={name}", f"--socket-dir={tmp_path / name}", f"--store-bytes={markers.ARENA_BYTES}"]
            flags += [f"--disk-dir={tmp_path}/disks/{name}", "--disk-bytes=2MiB", f"--object-url=s3://{seaweedfs.BUCKET}/kv"]
            return start(name, "ready for an engine", "daemon", "--pool-bytes=4KiB", *flags)

        ports = [free_port(), free_port()]
        for port in ports:
            start(f"router-{port}", "serving on", "router", f"--port={port}")
        sidecars = [start_sidecar(f"store-{number}") for number in range(3)]

        def erase(tenant):
            ports.reverse()
            command = [*KVFERRY, "blocks", "erase", f"--tenant={tenant}", "--yes", f"--router=http://127.0.0.1:{ports[0]}"]
            done = subprocess.run(command, capture_output=True, text=True, check=False)
            print(done.stdout, done.stderr)
            return done.returncode, done.stdout

        def count_markers(tenant):
            time.sleep(0.2)
            bucket = S3Store(seaweedfs.BUCKET, prefix="kv")
            objects = [bytes(bucket.get(each["path"]).bytes()) for each in obstore.list(bucket).collect()]
            pids = [each.process.pid for each in sidecars if each.process.poll() is None]
            return {
                "memory": sum(markers.count_in_shared_memory(tenant, pid) for pid in pids),
                "disk": markers.count_in_files(tmp_path, tenant),
                "bucket": sum(each.count(markers.make_marker(tenant)) for each in objects),
            }

        markers.check_erase_of_a_tenant(sidecars, erase, count_markers)
        volumes = wait_until(lambda: not markers.count_in_files(folder := vacuum(), "acme") and folder)
        assert markers.count_in_files(volumes, "globex")
        status, output = erase("globex")
        assert status == 0
        assert "3 of 3 sidecars done" in output
        assert not any(count_markers("globex").values())
