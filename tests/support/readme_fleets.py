"""The README's router on a host of its own, and hosts that join it with the token that it has printed. Needs root."""

import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

import redis

from tests.support.sites import Site, SiteHost
from tests.vllm.support.readme import read_router_command

KVFERRY = (sys.executable, "-m", "kvferry.cli")

_LIFETIME_SECONDS = 30
_SHORTEN_LIFETIME = f"""
import datetime, sys
from kvferry import cli
from kvferry.security import issuer
issuer.SIDECAR_LIFETIME = datetime.timedelta(seconds={_LIFETIME_SECONDS})
sys.exit(cli.main())
"""


def serves_request(head: SiteHost) -> bool:
    return bool(head.post("/v1/completions", model="tiny", prompt=[5] * 200, max_tokens=4).get("choices"))


class ReadmeFleet:
    """Only the routers' hosts have the state directory.

    Args:
        has_redis: Whether two routers share a Redis, instead of one serving the directory.
        expires_soon: Whether certificates last only seconds, until :meth:`let_certificates_expire` is called.
    """

    def __init__(self, site: Site, *, has_redis: bool = False, expires_soon: bool = False) -> None:
        self.site = site
        self.head = site.add_host("head")
        self.heads = [self.head]
        self.directory = f"{self.head.ip}:7000"
        self.url = f"http://{self.head.ip}:8080"
        self._arguments = read_router_command(self.directory)
        self._packages = self.head.folder / "packages"
        if has_redis:
            self._add_redis()
        self._environment = os.environ | {"KVFERRY_STATE_DIR": str(self.head.folder / "state")}
        self._routers: dict[SiteHost, subprocess.Popen[bytes]] = {}
        self._start_routers((sys.executable, "-c", _SHORTEN_LIFETIME) if expires_soon else KVFERRY)
        printed = re.search(r"KVFERRY_TOKEN=(\S+)", self.head.log.read_text())[1]
        self.token = ",".join([printed, *(f"{head.ip}:7001" for head in self.heads[1:])])

    def admit(self, environment: Mapping[str, str]) -> dict[str, str]:
        """Return an engine's environment with the token, and with the Redis client that the engines' own environments lack."""
        paths = filter(None, (environment.get("PYTHONPATH"), str(self._packages)))
        return {**environment, "KVFERRY_TOKEN": self.token, "PYTHONPATH": os.pathsep.join(paths)}

    def restart_router(self) -> None:
        self._stop_routers()
        self._start_routers(KVFERRY)

    def let_certificates_expire(self) -> None:
        """Stop the routers until every certificate that they have issued has expired, and start them again."""
        self._stop_routers()
        time.sleep(_LIFETIME_SECONDS + 1)
        self._start_routers(KVFERRY)

    def run_command(self, *arguments: str) -> str:
        """Run a kvferry command on the router's host, without any setting, and return its output."""
        return self.head.run(*KVFERRY, *arguments, env=self._environment, check=False, stderr=subprocess.STDOUT)

    def list_states(self) -> list[str]:
        return [each["state"] for each in json.loads(self.run_command("status", "--json"))["instances"]]

    def has_renewed(self, hosts: Sequence[SiteHost]) -> bool:
        """Return whether the routers have issued a certificate to each of ``hosts`` since their last start."""
        logs = "".join(head.log.read_text().rpartition("engines join on")[2] for head in self.heads)
        return all(f"issued a certificate to {host.ip}," in logs for host in hosts)

    def _add_redis(self) -> None:
        self._packages.mkdir()
        (self._packages / "redis").symlink_to(Path(redis.__file__).parent)
        # The client imports this package before Python 3.11.3, and engines may have Debian's 3.11.2.
        (self._packages / "async_timeout.py").write_text("from asyncio import timeout\n")
        host = self.site.add_host("redis")
        host.start("redis-server", "--bind", host.ip, "--requirepass", "secret", "--save", "", "--dir", host.folder)
        self.heads.append(self.site.add_host("other-head"))
        self.directory = f"redis://:secret@{host.ip}:6379"
        flags = self._arguments[: self._arguments.index("--directory-listen")]
        self._arguments = [*flags, "--directory", self.directory]

    def _start_routers(self, program: Sequence[str]) -> None:
        for head in self.heads:
            self._start_router(head, program)

    def _start_router(self, head: SiteHost, program: Sequence[str]) -> None:
        num_starts = head.log.read_text().count("serving on")
        self._routers[head] = head.start(*program, *self._arguments, env=self._environment)
        self.site.wait_for(lambda: head.log.read_text().count("serving on") > num_starts)

    def _stop_routers(self) -> None:
        for head, router in self._routers.items():
            head.stop(router)
