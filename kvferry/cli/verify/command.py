"""Runs the checks of ``kvferry verify``, and prints each result when it is known."""

from __future__ import annotations

import asyncio
import signal
import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path

from rich.text import Text

from kvferry.cli.admin_client import AdminClient, RouterApi
from kvferry.cli.blocks.tables import new_console
from kvferry.cli.verify.jobs import Job, Progress
from kvferry.cli.verify.report import build_report, render_html, render_json
from kvferry.cli.verify.results import NOT_TESTED, OFF, RIGHT, SKIPPED, Row, has_passed, list_features_off, summarize
from kvferry.cli.verify.routes import NUM_LOAD_PROMPTS, list_unplanned, plan_jobs
from kvferry.cli.verify.session import Session
from kvferry.common.terminal import styled
from kvferry.common.values import format_count
from kvferry.config.verify import Check, VerifyConfig
from kvferry.errors import ConfigError, KvferryError, NotFoundError, NoWorkersError
from kvferry.launch.status import EXIT_FAILED, EXIT_INTERRUPTED
from kvferry.proto import admin_pb2 as pb

_ENGINES = ("vllm", "sglang", "reference")
_STYLES = {RIGHT: "green", NOT_TESTED: "yellow", OFF: "cyan", SKIPPED: "cyan"}
_INSTANCES_PER_JOB = 4  # So that the checks add little to any instance's load.
_MAX_JOBS = 16
_PROGRESS_SECONDS = 15.0
_SUSPENDED = "it is suspended after an audit's finding; once that is fixed, call LiftSuspensions"
_STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)


def run(config: VerifyConfig) -> int:
    """Return 0 if every check has passed, 130 if a signal has cut the checks short, and otherwise 1."""
    router = RouterApi(config.router, config)
    if not router.has_key:
        hint = "Run it on the router's host, or pass --admin-key-file, or set KVFERRY_ADMIN_KEY."
        raise ConfigError("kvferry verify needs the router's admin key", hint=hint)
    if config.report and not config.report.parent.is_dir():
        raise ConfigError(f"cannot write --report {config.report}", why="its directory does not exist")
    if config.report and config.report.is_dir():
        raise ConfigError(f"cannot write --report {config.report}", why="it is a directory")
    verification = _Verification(AdminClient(router.send), config.skip)
    asyncio.run(verification.run())
    rows = verification.rows
    session = verification.session
    new_console().print(styled(summarize(rows), "bold"))
    if config.report:
        render = render_json if config.report.suffix.lower() == ".json" else render_html
        _write(config.report, render(build_report(rows, session.instances, session.engines)))
    return 0 if has_passed(rows) else EXIT_INTERRUPTED if session.is_interrupted else EXIT_FAILED


class _Verification:
    def __init__(self, client: AdminClient, skipped: Sequence[Check]) -> None:
        self.session = Session(client)
        self.rows: list[Row] = []
        self._client = client
        self._skipped = {each.value for each in skipped}
        self._console = new_console()

    async def run(self) -> None:
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(_MAX_JOBS + NUM_LOAD_PROMPTS))  # One for each call.
        await self._find_engines()
        session = self.session
        planned = plan_jobs(session)
        jobs = [job for job in planned if job.check.value not in self._skipped]
        if Check.HANDOFF.value in self._skipped and Check.SPEED.value not in self._skipped:  # One job makes both rows.
            jobs[:0] = [replace(job, check=Check.SPEED) for job in planned if job.check is Check.HANDOFF]
        session.progress = Progress(jobs)
        slots = asyncio.Semaphore(min(_MAX_JOBS, 1 + len(session.engines) // _INSTANCES_PER_JOB))
        routes = format_count(len(jobs), "route")
        instances = format_count(len(session.engines), "instance")
        prompts = format_count(session.progress.num_prompts, "prompt")
        self._console.print(styled(f"Checking {routes} of {instances} with {prompts} as {session.tenant}", "bold"))
        for number in _STOP_SIGNALS if threading.current_thread() is threading.main_thread() else ():
            asyncio.get_running_loop().add_signal_handler(number, self._interrupt)
        progress = asyncio.create_task(self._show_progress())
        try:
            await asyncio.gather(*(self._run_job(job, slots) for job in jobs))
        finally:
            progress.cancel()
            if why := await session.clean_up():
                self._add(Row("clean-up", "all stores", NOT_TESTED, f"some blocks may be left: {why}"))
        await session.refresh_features()
        for row in (*list_unplanned(session, planned), *list_features_off(session.instances.values())):
            self._add(row)
        for route in await session.list_suspended_pairs():
            self._add(Row("pair", route, OFF, _SUSPENDED))

    async def _show_progress(self) -> None:
        while True:
            await asyncio.sleep(_PROGRESS_SECONDS)
            self._console.print(styled(self.session.progress.describe(), "dim"), soft_wrap=True)

    def _interrupt(self) -> None:
        """Let the running prompts end, because they would store their blocks after the clean-up."""
        self.session.is_interrupted = True
        for number in _STOP_SIGNALS:
            signal.signal(number, signal.SIG_DFL)
        self._console.print(styled("Stopping after the running prompts. A second signal skips the clean-up.", "bold"))

    async def _find_engines(self) -> None:
        if not (await self._client.call(pb.GetSessionRequest(), pb.GetSessionResponse)).is_admin:
            raise ConfigError("the router does not accept this key as an admin key", hint="Use the key that it was started with.")
        await self.session.calls.repeat(self.session.list_instances)
        instances = self.session.instances.values()
        if not instances:
            raise NoWorkersError("the router lists no instance", hint="They may still be starting; see its /ready.")
        if not any(each.engine in _ENGINES for each in instances):
            raise ConfigError(
                "the router lists only sidecars without engines", hint="They may still be starting; see its /ready."
            )
        # A sidecar without an engine of its own only adds storage or ranks to others.
        wanted = [each for each in instances if each.engine in _ENGINES or each.state != "ready"]
        for instance, why in zip(wanted, await asyncio.gather(*map(self._describe, wanted)), strict=True):
            if why:
                # A 16-bit type rules out the check of a healthy reference instance.
                is_expected = self.session.is_reference(instance.name) and instance.state == "ready"
                self._add(Row("instance", instance.name, SKIPPED if is_expected else NOT_TESTED, why))
        engines = self.session.engines
        paired = {
            name
            for prefill, each in engines.items()
            for decode in each.partners
            if decode in engines
            for name in (prefill, decode)
        }
        for name in engines:
            if name not in paired and self.session.instances[name].role != "both":
                self._add(Row(Check.HANDOFF.value, name, NOT_TESTED, "it has no compatible partner that can be audited"))
            if engines[name].details.get("hicache_storage") and "host" not in self.session.list_tiers(name):
                why = "the router does not know its store, which only kvferry's transfer backend announces"
                self._add(Row(Check.MEMORY.value, name, NOT_TESTED, why))

    async def _describe(self, instance: pb.Instance) -> str:
        if instance.state != "ready":
            return f"its state is {instance.state}: {instance.cause}".removesuffix(": ")
        try:
            return await self.session.calls.repeat(partial(self.session.describe, instance.name))
        except NotFoundError as error:
            return f"the router cannot audit it: {error.what}"

    async def _run_job(self, job: Job, slots: asyncio.Semaphore) -> None:
        async with slots:
            try:
                with self.session.progress.track(job):
                    rows = await self.session.calls.repeat(job.run)
            except KvferryError as error:
                rows = [Row(job.check.value, job.route, NOT_TESTED, f"a call to the router failed: {error}")]
        for row in rows:
            self._add(row)

    def _add(self, row: Row) -> None:
        if row.check not in self._skipped:
            self.rows.append(row)
            outcome = styled(f"{row.outcome:<10}", _STYLES.get(row.outcome, "bold red"))
            progress = styled(self.session.progress.format_position(), "dim")
            line = Text.assemble(progress, outcome, styled(f" {row.check:<8} {row.route}: {row.detail}", ""))
            self._console.print(line, soft_wrap=True)


def _write(path: Path, text: str) -> None:
    try:
        path.write_text(text, encoding="utf-8")
    except OSError as error:
        raise ConfigError(f"cannot write --report {path}", why=error.strerror or str(error)) from None
