"""Runs the test of each device path in step with the other host's doctor."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from itertools import product
from statistics import median
from typing import Annotated, Any, TypeVar, cast

from msgspec import Meta

from kvferry import security
from kvferry.cli.checks.device_paths.ranks import Ranks
from kvferry.cli.checks.device_paths.verdict import PATHS, Engine, Failure, Fault, Outcome, Rate, describe, recommend
from kvferry.cli.checks.peer_protocol import PartFailedError, Talk
from kvferry.cli.checks.row import CheckState, Row, missing
from kvferry.common.options import to_arguments
from kvferry.config import DoctorConfig
from kvferry.errors import ConfigError
from kvferry.security.members import lacks_credentials
from kvferry.security.tokens import REMEDIES
from kvferry.transfer.protocol.wire import Name, validate
from kvferry.types import DevicePath

T = TypeVar("T")

_WHAT = "device paths"
_MAX_GPUS = 16
_NUM_TIMED_ROUNDS = 3  # after one that connects and checks the test pattern
_MAX_TEXT = 500
_HANDOFF_SHARE = 0.8  # of the remaining time, so that a hand-off reports its own timeout before its process is killed


@dataclass(frozen=True, slots=True)
class _Terms:
    """What the hosts have agreed on. ``gpus`` has this host's GPU in each pair, or None for host memory."""

    gpus: tuple[int | None, ...]
    num_tokens: int
    seconds: float
    on_host: bool


class _FailedError(Exception):
    def __init__(self, failure: Failure) -> None:
        self.failure = failure


class DevicePathCheck:
    """This host's half of the check. Create it before the hosts meet, because importing torch takes a while."""

    def __init__(self, config: DoctorConfig) -> None:
        self._config = config
        self.command = "kvferry doctor --gpu" + " --host-memory" * config.host_memory
        self._num_gpus = 1 if config.host_memory else min(_count_gpus(), _MAX_GPUS)

    def skip(self) -> Row:
        """Return the row for a peer that does not take part."""
        why = "not tested, because the other host runs without --gpu or has another kvferry version"
        hint = "Run the same version of kvferry doctor --gpu on both hosts."
        return Row(_WHAT, CheckState.MISSING, why, hint, needed=self._config.device_path is not None)

    def examine(self, talk: Talk) -> Iterator[Row]:
        """Yield a row for each path and cache layout, and a recommendation for each engine. Raises PeerError."""
        try:
            terms = self._agree(talk)
        except PartFailedError as failed:
            yield missing(_WHAT, failed.error, needed=True)
            return
        flags = (flag.split("=", 1) for flag in to_arguments(self._config))
        sidecar = {name: value for name, value in flags if name.startswith(("--rdma-", "--mtls-dir"))}
        sidecar["listen"] = sidecar["data_listen"] = f"{talk.local_host}:0"
        outcomes = []
        with closing(Ranks(len(terms.gpus))) as ranks:
            for path, engine in product(PATHS, Engine):
                print(f"Testing the {path.value} path with {engine.value}'s cache layout.", file=sys.stderr, flush=True)
                outcomes.append(_Trial(talk, ranks, terms).run(path, engine, sidecar, sends_first=bool(self._config.peer)))
                yield describe(outcomes[-1], self._config.device_path)
        for engine in Engine:
            yield recommend([each for each in outcomes if each.engine is engine], on_host=terms.on_host)

    def _agree(self, talk: Talk) -> _Terms:
        config = self._config
        offer = {
            "gpus": self._num_gpus,
            "tokens": config.prompt_tokens,
            "seconds": config.path_timeout,
            "host": config.host_memory,
        }
        _, theirs = talk.step(lambda: self._require_means(talk), lambda _: offer, _read_offer)
        num_gpus, num_tokens, seconds, on_host = theirs
        gpus = tuple(None if config.host_memory else pair % self._num_gpus for pair in range(max(self._num_gpus, num_gpus)))
        return _Terms(
            gpus, min(config.prompt_tokens, num_tokens), min(config.path_timeout, seconds), config.host_memory or on_host
        )

    def _require_means(self, talk: Talk) -> None:
        if not self._num_gpus:
            raise ConfigError("torch is missing or finds no GPU", hint="To test without GPUs, add --host-memory.")
        if lacks_credentials() and not security.is_loopback(talk.local_host):
            raise ConfigError("the test runs sidecars, which need a token to work with another host", hint=REMEDIES)
        credentials = security.get_credentials()
        if credentials is not None and security.PeerRole.SIDECAR not in credentials.get().principal.roles:
            raise ConfigError(
                "the test runs sidecars, but the certificate lacks their role", hint="Use the sidecars' --mtls-dir."
            )


class _Trial:
    """The test of one path with one cache layout. Both hosts see every rank's result, and so take the same steps."""

    def __init__(self, talk: Talk, ranks: Ranks, terms: _Terms) -> None:
        self._talk = talk
        self._ranks = ranks
        self._terms = terms
        self._deadline = time.monotonic() + terms.seconds
        self._next_seed = 0

    def run(self, path: DevicePath, engine: Engine, sidecar: dict[str, str], *, sends_first: bool) -> Outcome:
        rates: dict[str, Rate] = {}
        try:
            arguments = [(gpu, engine, path, self._terms.num_tokens, sidecar) for gpu in self._terms.gpus]
            _, addresses = self._step("open", arguments, _read_address)
            # The peer names only ports, on the address from which it is connected.
            sources = [f"{self._talk.peer_host}:{port}/0/{max_blocks}" for port, max_blocks in addresses]
            for sends in (sends_first, not sends_first):
                rates["send" if sends else "receive"] = self._measure([""] * len(sources) if sends else sources)
            self._step("close", [()] * len(sources), _ignore)
        except _FailedError as failed:
            count = len(self._terms.gpus)
            if failed.failure.fault is not Fault.UNAVAILABLE or any(self._ranks.call("close", [()] * count, self._deadline)):
                self._ranks.close()  # The next test must not inherit a broken process or a late write.
            return Outcome(path, engine, rates, failed.failure)
        return Outcome(path, engine, rates)

    def _measure(self, sources: Sequence[str]) -> Rate:
        self._run_round(sources)
        try:
            rounds = [self._run_round(sources) for _ in range(_NUM_TIMED_ROUNDS)]
        except _FailedError as failed:
            if failed.failure.fault is Fault.UNAVAILABLE:
                failed.failure = replace(failed.failure, fault=Fault.UNSTABLE)
            raise
        rates = tuple(median(rate for rate, _, _ in pair) for pair in zip(*rounds, strict=True))
        _, carriers, details = zip(*(result for results in rounds for result in results), strict=True)
        return Rate(rates, ", ".join(sorted({*carriers})), max(details))

    def _run_round(self, sources: Sequence[str]) -> list[tuple[float, str, str]]:
        """Transfer and verify a new payload on each pair, and return the receivers' results."""
        count = len(sources)
        is_receiver = bool(sources[0])
        self._step("prepare", list(enumerate(sources, self._next_seed)), _ignore)
        self._next_seed += count
        seconds = max(0.01, _HANDOFF_SHARE * (self._deadline - time.monotonic()))
        read = _ignore if is_receiver else _read_measurement
        ours, theirs = self._step("transfer", [(seconds,)] * count, read, ours_first=is_receiver)  # Receivers know the cause.
        self._step("verify", [()] * count, _ignore)
        return ours if is_receiver else cast(list[tuple[float, str, str]], theirs)

    def _step(
        self, method: str, arguments: Sequence[tuple[object, ...]], read: Callable[[Any], T], *, ours_first: bool = True
    ) -> tuple[list[Any], list[T]]:
        """Call all ranks of both hosts, and return this host's results and the peer's. Raises _FailedError on both or neither."""
        ours = self._ranks.call(method, arguments, self._deadline)
        failure = self._summarize(ours)
        if failure is None:
            self._talk.tell({"results": [_clip(each) for each in ours]})
        else:
            self._talk.tell({"failure": _clip((failure.fault.value, failure.why, failure.hint))})

        def read_step(fields: dict[str, Any]) -> list[T] | Failure:
            if "failure" in fields:
                fault, why, hint = fields["failure"]
                return Failure(Fault(fault), _read_text(why), _read_text(hint))
            if not isinstance(fields["results"], list) or len(fields["results"]) != len(ours):
                raise ValueError(f"expected {len(ours)} results")
            return [read(each) for each in fields["results"]]

        theirs = self._talk.hear(read_step, extra_seconds=self._terms.seconds)
        if failure is None and not isinstance(theirs, Failure):
            return ours, theirs
        raise _FailedError(_combine(failure, theirs if isinstance(theirs, Failure) else None, ours_first=ours_first))

    def _summarize(self, results: Sequence[object]) -> Failure | None:
        """Return the worst failure of this host's ranks, with the GPUs that it affects."""
        failed = [(gpu, each) for gpu, each in zip(self._terms.gpus, results, strict=True) if isinstance(each, Failure)]
        if not failed:
            return None
        worst = max((failure for _, failure in failed), key=_get_severity)
        gpus = sorted({gpu for gpu, failure in failed if gpu is not None and failure.fault is worst.fault})
        return Failure(worst.fault, f"GPU {', '.join(map(str, gpus))}: {worst.why}" if gpus else worst.why, worst.hint)


def _combine(ours: Failure | None, theirs: Failure | None, *, ours_first: bool) -> Failure:
    """Report both hosts' failures, the worse first, because one is often only the echo of the other."""
    found = [ours] if ours else []
    if theirs is not None and theirs != ours:
        found.append(Failure(theirs.fault, f"the peer reports: {theirs.why}", theirs.hint and f"On the peer: {theirs.hint}"))
    found = sorted(found if ours_first else found[::-1], key=_get_severity, reverse=True)
    return Failure(found[0].fault, "; ".join(each.why for each in found), next((each.hint for each in found if each.hint), ""))


def _get_severity(failure: Failure) -> int:
    return list(Fault).index(failure.fault)


def _count_gpus() -> int:
    try:
        import torch
    except ImportError:
        return 0
    return torch.accelerator.device_count() if torch.accelerator.is_available() else 0


def _clip(result: tuple[object, ...] | None) -> list[object]:
    """Shorten the texts of a result, so that those of all ranks fit in one message."""
    return [
        each.encode(errors="replace")[:_MAX_TEXT].decode(errors="ignore") if isinstance(each, str) else each
        for each in result or ()
    ]


def _ignore(_: object) -> None:
    """Accept the result of a step that has none."""


def _read_offer(fields: dict[str, Any]) -> tuple[int, int, float, bool]:
    num_gpus = validate(fields["gpus"], Annotated[int, Meta(gt=0, le=_MAX_GPUS)])
    num_tokens = validate(fields["tokens"], Annotated[int, Meta(gt=0, lt=1 << 32)])
    seconds = validate(fields["seconds"], Annotated[float, Meta(gt=0, lt=1e9)])
    return num_gpus, num_tokens, seconds, validate(fields["host"], bool)


def _read_address(result: Any) -> tuple[int, int]:
    port, max_blocks = validate(result, tuple[Annotated[int, Meta(ge=0, lt=1 << 16)], Annotated[int, Meta(ge=0, lt=1 << 24)]])
    return port, max_blocks


def _read_measurement(result: Any) -> tuple[float, str, str]:
    rate, carrier, detail = validate(result, tuple[Annotated[float, Meta(ge=1, lt=1e15)], Name, str])
    if not carrier.isprintable():
        raise ValueError("a name must be printable")
    return rate, carrier, _read_text(detail)


def _read_text(text: Any) -> str:
    if not isinstance(text, str):
        raise TypeError("expected a string")
    return "".join(filter(str.isprintable, text[:_MAX_TEXT]))
