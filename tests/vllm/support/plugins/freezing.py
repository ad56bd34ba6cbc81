"""A connector that schedules as on a GPU and can stop the source of a NIXL read. Files in its ``socket_dir`` control it.

- ``freeze`` holds the ID of the process that is stopped just before the next read is posted.
- While ``no-holds`` exists, the scheduler ignores the holds that failed loads ask for.
"""

import os
import signal
import time
from pathlib import Path

from kvferry.workers.handoff.direct.nixl import NixlReader
from kvferry.workers.vllm.metadata import LoadHold
from tests.vllm.support.plugins import corrupting


class ConnectorAsOnGpu(corrupting.ConnectorAsOnGpu):
    def register_kv_caches(self, kv_caches):
        read = NixlReader.read
        flag = self._setup.settings.socket_dir / "freeze"

        def freeze_and_read(reader, *arguments):
            if not flag.exists():
                return read(reader, *arguments)
            _stop(int(flag.read_text()))
            *others, on_end = arguments
            cancel = read(reader, *others, lambda error: (print(f"frozen read ended: {error}", flush=True), on_end(error)))
            flag.unlink()
            return cancel

        NixlReader.read = freeze_and_read
        super().register_kv_caches(kv_caches)

    def update_connector_output(self, connector_output):
        if (report := connector_output.kv_connector_worker_meta) and (self._setup.settings.socket_dir / "no-holds").exists():
            report.held = ()
            report.released = tuple(hold for hold in report.released if not isinstance(hold, LoadHold))
        for request in connector_output.finished_recving or ():
            print(f"load ended: {request}", flush=True)
        for request in connector_output.failed_recving:
            print(f"load failed: {request}", flush=True)
        super().update_connector_output(connector_output)


def _stop(pid):
    os.kill(pid, signal.SIGSTOP)
    while any(path.read_text().rpartition(") ")[2][0] != "T" for path in Path(f"/proc/{pid}/task").glob("*/stat")):
        time.sleep(0.001)
