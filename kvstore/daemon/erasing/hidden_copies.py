"""Deals with the copies in a bucket that its listing does not show: interrupted uploads, and versions of deleted objects.

Every sidecar does this for itself, because the one that has scanned the bucket may run a release that does not.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from functools import partial

from kvferry.errors import PeerUnavailableError
from kvferry.kvstore.daemon.threads import in_own_thread
from kvferry.kvstore.objects import local_files
from kvferry.kvstore.objects.bucket import Bucket
from kvferry.kvstore.objects.ledger import LEDGER_NAME, KeptVersion
from kvferry.kvstore.objects.retention import VERSIONS_HINT, keeps_versions
from kvferry.kvstore.order.floors import Scope

# A running upload gets this long to rename its file. A slower one fails, and is repeated.
_UPLOAD_SECONDS = 1.0


async def remove_interrupted_uploads(bucket: Bucket) -> None:
    """Delete all tenants' temporary files in a local bucket. Raises PeerUnavailableError if any may remain.

    Other stores keep nothing of an interrupted upload, because each upload is a single request.
    """
    if bucket.directory is None:
        return
    errors: list[OSError] = []
    if staged := await in_own_thread(partial(local_files.find_staged, bucket.directory, errors.append)):
        await asyncio.sleep(_UPLOAD_SECONDS)
        await in_own_thread(partial(local_files.remove_files, staged, errors.append))
    if errors:
        raise PeerUnavailableError("files of interrupted uploads may remain", why=str(errors[0]))


async def describe_versioning(bucket: Bucket) -> str:
    """Return a message if the bucket keeps the objects that are deleted, and otherwise "". Raises KvferryError."""
    ledger = await bucket.inspect(LEDGER_NAME)
    may_have_versions = ledger is None or ledger.version  # A full bucket may have refused the ledger.
    if may_have_versions and await keeps_versions(bucket):
        return f"{bucket.url} has versioning, so deleted objects can still be read. {VERSIONS_HINT}"
    return ""


async def describe_kept_versions(bucket: Bucket, scope: Scope, kept: Mapping[Scope, KeptVersion]) -> str:
    """Return a message if deleted objects of the scope may remain as versions, and otherwise "". Raises KvferryError.

    ``kept`` has samples of such versions, which reveal them after versioning has been turned off.
    """
    for sampled_scope, sample in list(kept.items()):
        if sampled_scope.overlaps(scope) and await bucket.may_have_version(sample.name, sample.version):
            return (
                f"{bucket.url} has kept versions of deleted objects, such as {sample.name}. Delete or expire the noncurrent "
                "versions under that prefix. On S3, confirming that needs s3:GetObjectVersion."
            )
    return ""
