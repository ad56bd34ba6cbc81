"""Client for S3-compatible stores, Google Cloud Storage, Azure or a local directory. Requires the ``kvferry[object]`` extra.

A request is retried a few times. If it still fails or times out, its operation enters a cooldown that grows with each failure, so
that later requests do not wait for the same failure.

Any request may first have to get a token from the identity provider, and cancelling it discards that work. Background requests
therefore have a long timeout, and one lookup or read at a time keeps running after its caller has timed out or been cancelled, so
that later requests can use its token.
"""

from __future__ import annotations

import asyncio
import logging
import os
import re
import secrets
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing, suppress
from datetime import timedelta
from enum import Enum
from itertools import islice
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar
from urllib.parse import urlsplit

import numpy as np
import numpy.typing as npt
import obstore
from obstore.exceptions import BaseError, PermissionDeniedError, UnknownConfigurationKeyError
from obstore.store import AzureStore, GCSStore, HTTPStore, LocalStore, S3Store, from_url

from kvferry.clock import Clock
from kvferry.common.logs import shown
from kvferry.common.redact import redact
from kvferry.common.waiting import shield
from kvferry.errors import ConfigError, DeadlineExceededError, KvferryError, PeerUnavailableError, Where
from kvferry.kvstore.objects import local_files
from kvferry.kvstore.objects.cooldown import Cooldown
from kvferry.kvstore.objects.ledger import LEDGER_NAME

if TYPE_CHECKING:
    from obstore import ObjectMeta
    from obstore.store import ObjectStore, RetryConfig

log = logging.getLogger(__name__)

Bytes = npt.NDArray[np.uint8]
T = TypeVar("T")

_METADATA_SECONDS = 1.0
_BACKGROUND_SECONDS = 30.0
_PAGE_OBJECTS = 256
_S3_VARIABLES = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_REGION", "AWS_DEFAULT_REGION")
# obstore draws each retry delay between the initial one and twice the previous one. Five retries take 0.4 s on average, which
# fits into a lookup's timeout of 1 s.
_RETRIES: RetryConfig = {"max_retries": 5, "backoff": {"init_backoff": timedelta(milliseconds=40), "base": 2}}
# obstore has one exception for most failures. Its message mentions retries if it considered the failure transient. It does not
# retry the failure of one key inside a bulk delete, which is how it deletes even a single object on Azure.
_TRANSIENT = re.compile(r"after \d+ retries|SlowDown|InternalError|Service ?Unavailable|code: (429|50[023])|HTTP error")


class BucketOperation(Enum):
    """An object-store operation. Each needs its own permission, so failures are tracked separately."""

    HAS = "has"
    READ = "read"
    WRITE = "write"
    REMOVE = "remove"
    LIST = "list"
    INSPECT = "inspect"  # A HEAD or GET in the background, for which no inference request is waiting.


class ObjectInfo(NamedTuple):
    """An object's metadata. ``modified_at`` is a Unix time on the store's clock. Listings omit ``version``."""

    name: str
    nbytes: int
    modified_at: float
    version: str = ""


class Bucket:
    """An object store that connects on first use.

    obstore reads credentials, region and endpoint from the environment, for example AWS_ACCESS_KEY_ID. Every operation raises
    PeerUnavailableError if the store fails and DeadlineExceededError if it times out. obstore's own exceptions are never
    chained, because they quote request URLs with their credentials.
    """

    def __init__(self, url: str, clock: Clock) -> None:
        """Create the client without connecting. Raises ConfigError for a malformed URL or credential, or an old obstore."""
        _require_current_obstore()
        self._url = redact(url)
        self._clock = clock
        self._cooldowns = {operation: Cooldown(Random()) for operation in BucketOperation}
        self._last_response_at = float("-inf")
        self._straggler: asyncio.Future[Any] | None = None
        try:
            self._store = _open(url)
        except (BaseError, OSError, ValueError) as error:
            why = _summarize(error)
            # Replace the URL parser's message, because it may quote a fragment of the password.
            if "***" in self._url.partition("?")[0]:
                why = "the URL is malformed, or its credentials contain characters that must be percent-encoded"
            hint = "Use s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX or file:///ABSOLUTE/PATH."
            raise ConfigError(f"--object-url cannot be {self._url!r}", why=why, hint=hint) from None

    @property
    def url(self) -> str:
        """The URL without its credentials."""
        return self._url

    @property
    def directory(self) -> Path | None:
        """The directory of a ``file://`` bucket."""
        return Path(self._store.prefix or "/") if isinstance(self._store, LocalStore) else None

    @property
    def service(self) -> str:
        """Either "gcs", also through its S3 endpoint, or "azure". It is empty for all other stores."""
        if isinstance(self._store, S3Store):
            endpoints = [value for name, value in os.environ.items() if name.startswith("AWS_ENDPOINT")]
            return "gcs" if any("storage.googleapis.com" in each for each in endpoints) else ""
        if isinstance(self._store, GCSStore):
            return "gcs"
        return "azure" if isinstance(self._store, AzureStore) else ""

    def close(self) -> None:
        """Cancel the request, if any, that was left running after its caller timed out."""
        if self._straggler is not None:
            self._straggler.cancel()

    def works(self, *asks: BucketOperation) -> bool:
        """Return whether all of these operations may be tried now, which is false while any is backing off after a failure."""
        return all(self._cooldowns[operation].ends_at <= self._clock.now() for operation in asks)

    async def has(self, name: str) -> bool:
        """Return whether the object exists."""
        return await self.look_up(name) is not None

    async def look_up(self, name: str) -> ObjectInfo | None:
        """Return an object's metadata, or None if it does not exist. The timeout is short, because an inference request waits."""
        # A lookup may first have to renew the object store's access token, so it normally gets twice the timeout. After a failed
        # lookup it does not, because the store may be down.
        seconds = _METADATA_SECONDS if self._cooldowns[BucketOperation.HAS].is_failing else 2 * _METADATA_SECONDS
        call = _treat_denied_as_missing(obstore.head_async(self._store, name))
        try:
            return _describe(await self._request(BucketOperation.HAS, call, seconds))
        except FileNotFoundError:
            return None

    async def inspect(self, name: str, *, raises_if_denied: bool = False) -> ObjectInfo | None:
        """Return an object's metadata, or None if it does not exist. By default, a denied permission counts as that too."""
        request = obstore.head_async(self._store, name)
        call = request if raises_if_denied else _treat_denied_as_missing(request)
        try:
            return _describe(await self._request(BucketOperation.INSPECT, call, _BACKGROUND_SECONDS))
        except FileNotFoundError:
            return None

    async def read_small(self, name: str) -> bytes:
        """Download a small object with the long timeout of background work. Returns b"" if it does not exist."""
        try:
            return (
                await self._request(BucketOperation.INSPECT, _treat_denied_as_missing(self._get(name)), _BACKGROUND_SECONDS)
            ).tobytes()
        except FileNotFoundError:
            return b""

    async def read_end(self, found: ObjectInfo, nbytes: int) -> bytes | None:
        """Download the last ``nbytes`` of an object, or return None if it no longer exists.

        A denied permission raises an error, and does not count as a missing object.
        """
        result = await self.read_end_and_version(found, nbytes)
        return None if result is None else result[0]

    async def read_end_and_version(self, found: ObjectInfo, nbytes: int) -> tuple[bytes, str] | None:
        """As :meth:`read_end`, but also return the ID of the object's version, which is empty if it has none."""

        async def read_before(end: int) -> tuple[bytes, ObjectInfo]:
            if not end:
                return b"", _describe(await obstore.head_async(self._store, found.name))
            response = await obstore.get_async(self._store, found.name, options={"range": (max(0, end - nbytes), end)})
            current = _describe(response.meta)
            return bytes(await response.bytes_async()), current

        async def download() -> tuple[bytes, str]:
            data, current = await read_before(found.nbytes)
            if current.nbytes != found.nbytes:  # The object has been replaced, or the listing's size was wrong.
                data, current = await read_before(current.nbytes)
            return data, current.version

        try:
            return await self._request(BucketOperation.INSPECT, download(), _BACKGROUND_SECONDS)
        except FileNotFoundError:
            return None

    async def may_have_version(self, name: str, version: str) -> bool:
        """Return whether a version of an object exists, or this client lacks the permission to check."""
        # This reads a byte, because a store may refuse HEAD with a version while versioning is suspended, as moto does.
        call = _treat_denied_as_missing(obstore.get_async(self._store, name, options={"version": version, "range": (0, 1)}))
        try:
            await self._request(BucketOperation.INSPECT, call, _BACKGROUND_SECONDS)
        except FileNotFoundError as error:
            return isinstance(error.__cause__, PermissionDeniedError)
        return True

    async def may_read(self) -> bool:
        """Return whether this client may read the bucket, by writing a test object and looking for it.

        Without that permission, every object looks missing.
        """
        name = name_probe()
        await self.write(name, [b"0"])
        try:
            return await self.inspect(name) is not None
        finally:
            await self.remove(name)

    async def read(self, name: str, seconds: float) -> Bytes | None:
        """Download an object with a timeout of ``seconds``. Returns None if it does not exist."""
        try:
            return await self._request(BucketOperation.READ, _treat_denied_as_missing(self._get(name)), seconds)
        except FileNotFoundError:
            return None

    async def write(self, name: str, parts: Sequence[memoryview | bytes]) -> None:
        """Atomically upload ``parts`` as one object. Reuse the buffers only after success, because obstore may hold them."""
        started_at = self._clock.now()
        try:
            call = obstore.put_async(self._store, name, list(parts), use_multipart=False)
            await self._request(BucketOperation.WRITE, call, _BACKGROUND_SECONDS)
        except FileNotFoundError as error:
            missing = PeerUnavailableError(f"the bucket of {self._url} does not exist", why=_summarize(error))
            raise self._record_failure(BucketOperation.WRITE, missing, started_at) from None

    async def remove(self, name: str) -> None:
        """Delete the object if it exists."""
        try:
            await self._request(BucketOperation.REMOVE, obstore.delete_async(self._store, name), _BACKGROUND_SECONDS)
        except FileNotFoundError:
            return

    async def remove_existing(self, name: str) -> bool | None:
        """Delete an object, and return whether it existed, or None if this client lacks the permission to check."""
        existed: bool | None = True
        call = _treat_denied_as_missing(obstore.head_async(self._store, name))
        try:
            await self._request(BucketOperation.INSPECT, call, _BACKGROUND_SECONDS)
        except FileNotFoundError as error:
            if not isinstance(error.__cause__, PermissionDeniedError):
                return False
            existed = None
        await self.remove(name)
        return existed

    async def list_folders(self) -> list[str]:
        try:
            found = await self._request(BucketOperation.LIST, obstore.list_with_delimiter_async(self._store), _BACKGROUND_SECONDS)
        except FileNotFoundError as error:
            raise PeerUnavailableError(f"object store {self._url} cannot be listed", why=_summarize(error)) from None
        if found["common_prefixes"] or found["objects"] or await self.inspect(LEDGER_NAME) is None:
            return list(found["common_prefixes"])
        # obstore takes any XML or HTML with the status 200 for an empty listing, such as a proxy's error page.
        names = await self.list_names("")
        if not names:
            raise PeerUnavailableError(f"object store {self._url} cannot be listed", why="its listing omits objects that exist")
        return sorted({name.partition("/")[0] for name in names if "/" in name})

    async def list_pages(
        self, folder: str, after: str = "", on_skip: Callable[[str], None] = lambda _: None
    ) -> AsyncGenerator[list[ObjectInfo]]:
        """Yield the objects in a folder and its subfolders whose names sort after ``after``.

        In a local directory, ``on_skip`` gets each file or subfolder that cannot be read, and the listing goes on.
        """
        directory = self.directory
        pages = _list_directory(directory, folder, after, on_skip) if directory else self._list_store(folder, after)
        try:
            while page := await self._request(BucketOperation.LIST, anext(pages, None), _BACKGROUND_SECONDS):
                yield page
        except FileNotFoundError as error:  # A folder that does not exist has an empty listing instead.
            raise PeerUnavailableError(f"object store {self._url} cannot be listed", why=_summarize(error)) from None
        finally:
            await pages.aclose()

    async def list_to_end(self, folder: str, after: str, on_skip: Callable[[str], None]) -> AsyncGenerator[list[ObjectInfo]]:
        """As :meth:`list_pages`, but list again from the last name, until that finds no more.

        obstore ends a listing at any response without a continuation token, even one that is marked as truncated or is an error.
        """
        is_repeat = False
        while True:
            start = after
            async with aclosing(self.list_pages(folder, start, on_skip)) as pages:
                async for page in pages:
                    # Some stores ignore the position.
                    unseen = [found for found in page if found.name > start] if is_repeat else page
                    if unseen:
                        after = max(after, *(found.name for found in unseen))
                        yield unseen
            if self.directory or (is_repeat and after == start):
                return
            is_repeat = True

    async def list_names(self, folder: str) -> list[str]:
        """Return the names of the objects in a small folder."""
        try:
            found = await self._request(
                BucketOperation.LIST, obstore.list(self._store, folder).collect_async(), _BACKGROUND_SECONDS
            )
        except FileNotFoundError:
            return []
        return [each["path"] for each in found]

    async def _list_store(self, folder: str, after: str) -> AsyncGenerator[list[ObjectInfo]]:
        async for page in obstore.list(self._store, folder, offset=after or None, chunk_size=_PAGE_OBJECTS):
            yield [_describe(each) for each in page]

    async def _get(self, name: str) -> Bytes:
        found = await obstore.get_async(self._store, name)
        return np.frombuffer(memoryview(await found.bytes_async()), np.uint8)

    async def _request(self, operation: BucketOperation, call: Awaitable[T], seconds: float) -> T:
        """Await a store operation with a timeout and track its health. Raises FileNotFoundError for a missing object."""
        started_at = self._clock.now()
        try:
            async with asyncio.timeout(seconds):
                result = await (self._outlive_caller(call) if operation in (BucketOperation.HAS, BucketOperation.READ) else call)
        except FileNotFoundError:
            if operation is not BucketOperation.WRITE:
                self._record_success(operation)
            raise
        except TimeoutError:
            late = DeadlineExceededError(f"request to object store {self._url} timed out", where=Where(elapsed=seconds))
            # Back off only if the timeout suggests that the object store is down. It does not if the store has answered another
            # request meanwhile, or if this request's timeout was unusually short.
            slow = self._last_response_at > started_at or seconds < _METADATA_SECONDS
            raise (late if slow else self._record_failure(operation, late, started_at)) from None
        except (BaseError, OSError, ValueError) as error:
            failure = PeerUnavailableError(f"object store {self._url} cannot be used", why=_summarize(error))
            raise self._record_failure(operation, failure, started_at) from None
        self._record_success(operation)
        return result

    async def _outlive_caller(self, call: Awaitable[T]) -> T:
        """Await an object-store request, and leave it running in the background if the caller is cancelled.

        The request may be fetching an access token, which later requests can use if it finishes. Only one request at a time is
        left running.
        """
        request = asyncio.ensure_future(call)
        request.add_done_callback(lambda _: request.cancelled() or request.exception())
        try:
            return await shield(request)
        except asyncio.CancelledError:
            if self._straggler is None or self._straggler.done():
                self._straggler = request
                timer = asyncio.get_running_loop().call_later(_BACKGROUND_SECONDS, request.cancel)
                request.add_done_callback(lambda _: timer.cancel())
            else:
                request.cancel()
            raise

    def _record_success(self, operation: BucketOperation) -> None:
        self._last_response_at = self._clock.now()
        if self._cooldowns[operation].is_failing:
            log.info("the object store has recovered: %s", shown(url=self._url, operation=operation.value))
        self._cooldowns[operation].record_success()

    def _record_failure(self, operation: BucketOperation, error: KvferryError, started_at: float) -> KvferryError:
        cooldown = self._cooldowns[operation]
        now = self._clock.now()
        was_failing = cooldown.is_failing
        cooldown.record_failure(started_at, now)
        if not was_failing:
            fields = shown(retry_seconds=round(cooldown.ends_at - now, 2), error=error)
            log.warning("object store request failed; backing off: %s", fields)
        return error


def is_transient(error: KvferryError) -> bool:
    """Return whether a bucket's error may pass by itself, as throttling does and a denied permission does not."""
    return isinstance(error, DeadlineExceededError) or _TRANSIENT.search(error.why) is not None


def name_probe() -> str:
    """Return a new name for a test object."""
    return f"probe-{secrets.token_hex(8)}"


def _require_current_obstore() -> None:
    """Refuse an obstore that came with an engine's environment instead of the ``object`` extra, if it is too old."""
    installed = tuple(map(int, re.findall("[0-9]+", obstore.__version__)))
    if installed < (0, 12, 1):
        raise ConfigError(
            f"--object-url needs obstore 0.12.1 or newer, not {obstore.__version__}",
            why="some earlier releases do not report an object's version, so an erase would overlook a bucket's versioning",
            hint="Upgrade it: pip install 'kvferry[object]'.",
        )


def _describe(meta: ObjectMeta) -> ObjectInfo:
    version = meta.get("version") or ""
    if version == "null":  # S3's ID for an object that was written without versioning.
        version = ""
    return ObjectInfo(meta["path"], meta["size"], meta["last_modified"].timestamp(), version)


async def _list_directory(
    root: Path, folder: str, after: str, on_skip: Callable[[str], None]
) -> AsyncGenerator[list[ObjectInfo]]:
    skipped: list[str] = []
    files = local_files.walk(root, folder, after, skipped.append)
    while True:
        page = await asyncio.to_thread(lambda: [ObjectInfo(*each) for each in islice(files, _PAGE_OBJECTS)])
        while skipped:
            on_skip(skipped.pop())
        if not page:
            return
        yield page


def _open(url: str) -> ObjectStore:
    if url.startswith("file:"):
        return from_url(url, mkdir=True)
    if url.startswith("gcs:"):  # Accept fsspec's gcs: scheme, which obstore knows only as gs:.
        url = url.replace("gcs:", "gs:", 1)
    store = from_url(url, retry_config=_RETRIES)
    if isinstance(store, S3Store) and "AWS_DISABLE_BULK_DELETE" not in os.environ:
        # Objects are deleted one by one, so DeleteObjects saves nothing, and many stores lack it or differ in its response.
        with suppress(UnknownConfigurationKeyError):  # An older obstore has no such option.
            store = from_url(url, config={"disable_bulk_delete": True}, retry_config=_RETRIES)
    for name in _S3_VARIABLES if isinstance(store, S3Store) else ():
        # Reject a control character in a credential now, because obstore would panic on the first request, or sign it wrongly.
        if not os.environ.get(name, "").isprintable():
            raise ConfigError(f"{name} contains a line break or another control character", hint="Remove it from the secret.")
    parts = urlsplit(url)
    if (parts.password or parts.query) and not isinstance(store, HTTPStore):
        log.warning(
            "credentials and query parameters in --object-url are ignored: %s. Set them in the environment, for example in "
            "AWS_SECRET_ACCESS_KEY, AWS_REGION or AZURE_STORAGE_SAS_KEY.",
            shown(url=redact(url)),
        )
    return store


async def _treat_denied_as_missing(call: Awaitable[T]) -> T:
    """Await a read and turn "permission denied" into FileNotFoundError.

    S3 returns 403 for a missing object unless the caller may list the bucket. Invalid credentials still surface on upload.
    """
    try:
        return await call
    except PermissionDeniedError as error:
        raise FileNotFoundError(_summarize(error)) from error


def _summarize(error: Exception) -> str:
    """Return an obstore error's message without credentials and without the debug dump that follows the first line."""
    return redact(str(error).partition("\n")[0])
