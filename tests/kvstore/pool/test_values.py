"""Finding values in a pool."""

import hashlib
import math
from random import Random

import numpy as np
import pytest

from kvferry import errors
from kvferry.kvstore import native_pool
from kvferry.kvstore.eviction.lru import Lru
from kvferry.kvstore.order.changes import FROM_PEER, ChangeLog
from kvferry.kvstore.pool import BlockPool
from kvferry.kvstore.pool.values import ValueQuery
from kvferry.kvstore.value_batches import DEFERRED, KEPT, MAX_VALUES, MISSING, DeleteValues, LeaseValues, ReserveValues
from kvferry.kvstore.value_heads import HEAD_MAGIC, NEW_HEADER, Header, get_marker
from kvferry.proto import daemon_pb2
from kvferry.proto.codec import api, value_messages
from kvferry.types import Pin
from kvferry.workers.client.store.value_blocks import NewValue, scatter_values, write_values
from kvferry.workers.client.store.value_format import hash_keys

BLOCK = 128
NUM_BLOCKS = 40


class Pool:
    def __init__(self):
        self.blocks = BlockPool(NUM_BLOCKS, Lru())
        self.memory = np.zeros(NUM_BLOCKS * BLOCK, np.uint8).data

    def put(self, head, nbytes, nonce, stamp=1, alias=b""):
        """Store a value, and return its keys."""
        self.blocks.evict([head])
        keys = Header(nbytes, nonce).list_keys(head, BLOCK)
        blocks = self.blocks.acquire("put", (), len(keys), None, 0.0).blocks
        self.blocks.seal_chains("put", {0: keys})
        self.blocks.release("put")
        self.write_header(head, nbytes, nonce, stamp, alias)
        assert self.blocks.find(keys) == blocks
        return keys

    def write_header(self, head, nbytes, nonce, stamp=1, alias=b""):
        start = self.blocks.find([head])[0] * BLOCK
        NEW_HEADER.pack_into(self.memory, start, HEAD_MAGIC, nbytes, nonce, alias, 0)
        self.memory[start + 32 : start + 40] = stamp.to_bytes(8, "little")

    def find(self, heads, max_blocks=NUM_BLOCKS, min_stamp=0, logs=(), skipped=()):
        return self.blocks.find_values(ValueQuery(heads, self.memory, BLOCK, max_blocks, min_stamp, logs, skipped))

    def answer(self, message, now, *, is_put=False, min_stamp=0, may_restore=False):
        request, _, namespace, _ = native_pool.read_lookup(message, is_put)
        sent = []
        query = (request, self.memory, BLOCK, NUM_BLOCKS, min_stamp, (), math.inf, lambda _: may_restore, sent.append, namespace)
        answer = self.blocks.answer_lookup(query, now)
        assert len(sent) == (answer is not None)
        return answer and (*sent, *answer)

    def describe(self):
        return {key: (block.id, block.hits, block.retained_until, block.namespace) for key, block in self.blocks.stored().items()}


def encode_lookup(heads, retention=3.5):
    return value_messages.write_request("owner", heads, value_messages.write_lease_options("tenant", retention, True))


def encode_put(heads):
    return value_messages.write_request("owner", heads, value_messages.write_reserve_options("tenant", (300,) * len(heads), 3.5))


def decode(method, message):
    return method.request.read(method.request.message.FromString(bytes(message)))


def test_lookup_has_the_effect_of_a_hold_and_its_release(run_seed):
    random = Random(run_seed)
    heads = [random.randbytes(16) for _ in range(16)]
    pools = [Pool(), Pool()]
    for step in range(300):
        value = random.choice(heads), random.randrange(6 * BLOCK), random.randbytes(16)
        wanted = random.sample(heads, random.randint(1, 8))
        retention = random.choice((0.0, 3.5))
        for pool in pools:
            pool.blocks.pass_time(step)
            pool.put(*value)
        native, python = pools
        found = python.find(wanted)
        if found.num_blocks:
            python.blocks.share_chains("read", found.whole, step, "tenant", counts=True)
            python.blocks.retain("read", retention)
            python.blocks.release("read")
        answer = native.answer(encode_lookup(wanted, retention), step)
        if found.num_blocks or not found.partial:
            assert answer == (
                daemon_pb2.LeaseValuesResponse(sizes=found.sizes).SerializeToString(),
                found.num_blocks,
                found.absent,
            )
        else:
            assert answer is None
        for pool in pools:
            pool.blocks.pass_time(step)
            pool.blocks.check_invariants()
        assert native.describe() == python.describe()


def test_native_core_leaves_stale_values_restores_and_new_puts_to_the_sidecar():
    pool = Pool()
    head = b"h" * 16
    absent = b"a" * 16
    pool.put(head, BLOCK, bytes(16), stamp=5)

    def read_sizes(message, **options):
        answer = pool.answer(message, 1.0, **options)
        return answer and value_messages.read_held(answer[0])[0]

    assert read_sizes(encode_lookup([head, absent]), min_stamp=5) == [BLOCK, MISSING]
    assert read_sizes(encode_lookup([head, absent]), min_stamp=6) is None
    assert read_sizes(encode_lookup([head, absent]), may_restore=True) == [BLOCK, DEFERRED]
    assert read_sizes(encode_lookup([absent]), may_restore=True) is None
    assert read_sizes(encode_put([head]), is_put=True) == [KEPT]
    assert read_sizes(encode_put([head]), is_put=True, min_stamp=6) is None
    assert read_sizes(encode_put([head, absent]), is_put=True) is None


def test_native_delete_evicts_all_values_or_none():
    pool = Pool()
    free, held, pinned, absent = (bytes([number]) * 16 for number in range(4))
    chains = {head: pool.put(head, BLOCK, bytes(16)) for head in (free, held, pinned)}
    pool.blocks.share_chains("read", [chains[held]], 0.0, "", counts=True)
    pool.blocks.pin(chains[pinned], Pin.HARD)
    commits = []

    def evict(heads, **options):
        return pool.blocks.evict_values(value_messages.write_delete(heads, **options), lambda *each: commits.append(each))

    for other in (held, pinned, free, b"short"):
        assert not evict([free, other])
    assert not evict([absent, free], if_stored=True)
    assert evict([free, absent], if_stored=True)
    assert evict([free])
    responses = [daemon_pb2.DeleteValuesResponse(found=found, is_done=True).SerializeToString() for found in (b"\1\0", b"\0")]
    assert commits == [(responses[0], [free, absent]), (responses[1], [free])]
    assert set(pool.blocks.stored()) == {*chains[held], *chains[pinned]}


def test_requests_are_those_that_protobuf_reads():
    heads = (b"h" * 16, b"a" * 16)
    assert decode(api.LEASE_VALUES, encode_lookup(heads)) == LeaseValues("owner", heads, "tenant", 3.5, only_sizes=True)
    assert decode(api.RESERVE_VALUES, encode_put(heads)) == ReserveValues("owner", heads, (300, 300), "tenant", 0.0, "")
    assert decode(api.DELETE_VALUES, value_messages.write_delete(heads)) == DeleteValues(heads)
    conditional = value_messages.write_delete(heads, if_stored=True)
    assert decode(api.DELETE_VALUES, conditional) == DeleteValues(heads, if_stored=True)


@pytest.mark.parametrize("is_put", [False, True])
def test_native_core_accepts_only_requests_that_the_codec_accepts(run_seed, is_put):
    random = Random(run_seed)
    method, encode = (api.RESERVE_VALUES, encode_put) if is_put else (api.LEASE_VALUES, encode_lookup)
    heads = [random.randbytes(16) for _ in range(MAX_VALUES + 1)]
    assert native_pool.read_lookup(encode(heads[:-1]), is_put)
    for wrong in (heads, heads[:2] * 2, [b"short"]):
        assert native_pool.read_lookup(encode(wrong), is_put) is None
    for _ in range(3000):
        message = bytearray(encode(heads[: random.randint(1, 2)]))
        start = random.randrange(len(message))
        message[start : start + random.randrange(3)] = random.randbytes(random.randrange(3))
        if (lookup := native_pool.read_lookup(bytes(message), is_put)) is not None:
            request = decode(method, message)
            assert lookup[1:3] == (request.owner, request.namespace)
            assert set(map(get_marker, lookup[3])) == set(map(get_marker, request.heads))


def test_value_is_whole_only_with_all_blocks_of_its_own_put():
    pool = Pool()
    head = b"h" * 16
    absent = b"a" * 16
    keys = pool.put(head, 4 * BLOCK, b"1" * 16)
    assert pool.find([absent, head]).sizes == [MISSING, 4 * BLOCK]
    for nbytes, nonce in ((4 * BLOCK, b"2" * 16), (5 * BLOCK, b"1" * 16), (2**64 - 1, b"1" * 16)):
        pool.write_header(head, nbytes, nonce)
        assert (pool.find([head]).sizes, pool.find([head]).partial) == ([DEFERRED], [head])
    with pytest.raises(errors.ProtocolError, match="unknown format"):
        pool.find([keys[1]])


def test_suspects_are_the_values_that_are_older_than_the_limit_or_than_a_change():
    pool = Pool()
    old, replaced, renamed, current, alias = (bytes([250 + number]) * 16 for number in range(5))
    log = ChangeLog(7)
    for head, stamp, other in ((old, 4, b""), (replaced, 5, b""), (renamed, 6, alias), (current, 7, alias)):
        pool.put(head, 1, bytes(16), stamp, other)
        log.append(head, stamp, FROM_PEER)
    later = ChangeLog(2)
    later.append(replaced, 6, FROM_PEER)
    later.append(alias, 7, FROM_PEER)
    assert pool.find([old, replaced, renamed, current], min_stamp=5, logs=[log, later]).suspects == [old, replaced, renamed]


def test_keys_are_hashed_with_blake2b():
    seed = bytes(range(32))
    names = ["é", "\ud800", *("x" * length for length in (300, 225, 224, 97, 96, 95, 0, 1, 2, 3, 4, 5, 6))]
    encoded = [name.encode(errors="surrogatepass") for name in names]
    digests = [hashlib.blake2b(seed + name, digest_size=16).digest() for name in encoded]
    assert hash_keys(seed, iter(names)) == hash_keys(seed, list(map(bytearray, encoded))) == digests
    assert hash_keys(seed, encoded, b"mark") == [each[:8] + b"mark" + each[12:] for each in digests]
    assert hash_keys(seed, names, b"mark", 2 * seed) == hash_keys(2 * seed, digests, b"mark")
    with pytest.raises(errors.InvalidRequestError, match="string or bytes"):
        hash_keys(seed, ["key", 1])


@pytest.mark.parametrize("block_bytes", [64, 128 << 10])
def test_values_are_scattered_from_any_blocks_to_any_buffers(block_bytes):
    pool = np.random.default_rng(0).integers(1, 256, (8, block_bytes), np.uint8)
    blocks = [7, 2, 3, 0, 5]
    sizes = {0: 0, 1: 3 * block_bytes - 63}
    outs = {first: np.zeros(nbytes + 9, np.uint8) for first, nbytes in sizes.items()}
    targets = [(first, nbytes, np.split(outs[first], [3, 3, 70])) for first, nbytes in sizes.items()]
    scatter_values(pool.ravel(), block_bytes, blocks, targets)
    for first, nbytes in sizes.items():
        assert outs[first].tobytes() == pool[blocks[first:]].tobytes()[64 : 64 + nbytes] + bytes(9)


@pytest.mark.parametrize("block_bytes", [64, 128 << 10])
def test_values_are_written_after_their_headers_and_padded_with_zeros(block_bytes):
    random = np.random.default_rng(0)
    values = []
    for nbytes, alias in ((0, b""), (2 * block_bytes - 64, b"a" * 16), (2 * block_bytes - 63, b"")):
        parts = np.split(random.integers(1, 256, nbytes, np.uint8), [3, 3, 50])
        values.append(NewValue(b"h" * 16, parts, nbytes, alias, is_immutable=bool(alias)))
    pool = np.ones((8, block_bytes), np.uint8)
    write_values(pool.ravel(), block_bytes, [4, 7, 2, 3, 0, 5], values, b"n" * 16)
    for value, blocks in zip(values, ([4], [7, 2], [3, 0, 5]), strict=True):
        written = pool[blocks].tobytes()
        assert written.startswith(NEW_HEADER.pack(HEAD_MAGIC, value.nbytes, b"n" * 16, value.alias, value.is_immutable))
        assert written[64:] == b"".join(map(bytes, value.parts)).ljust(len(written) - 64, b"\0")
    assert (pool[[1, 6]] == 1).all()


def test_native_copy_stays_within_the_pool_and_the_buffers():
    pool = np.zeros(2 * BLOCK, np.uint8)
    out = np.zeros(BLOCK, np.uint8)
    for blocks, first, nbytes in (([2], 0, 1), ([0], 1, 0), ([0], 0, BLOCK - 63), ([0, 1], 0, BLOCK + 1)):
        with pytest.raises(ValueError, match=r"outside the pool|too few blocks|too short"):
            scatter_values(pool, BLOCK, blocks, [(first, nbytes, [out])])
        with pytest.raises(ValueError, match=r"outside the pool|too few blocks|too short"):
            write_values(pool, BLOCK, blocks[first:], [NewValue(b"", [out], nbytes, b"", is_immutable=False)], bytes(16))
