"""Makes Triton's interpreter fast enough to serve. This uses its private names, which is why Triton is pinned."""

import inspect
from dataclasses import replace
from functools import cache
from types import SimpleNamespace

import torch
import triton.language as tl
from triton.runtime import interpreter

_MAX_RESULTS = 4096  # per operation
_MAX_OPERAND_BYTES = 8192
_PURE_OPERATIONS = (
    *("add", "sub", "mul", "floordiv", "mod", "and_", "or_", "minimum", "maximum", "where", "arange", "cast", "scalar_constant"),
    *("equal", "not_equal", "less_than", "less_equal", "greater_than", "greater_equal", "broadcast_impl_value"),
)
_get_signature = cache(inspect.signature)


def _make_key(value):
    """Return a key that only operands of the same type and value share, or None if this operand has none."""
    kind = type(value)
    if kind is tl.tensor:
        if "key" not in value.__dict__:
            data = value.handle.data
            is_small = data.nbytes <= _MAX_OPERAND_BYTES
            value.key = (value.type.name, value.handle.dtype.name, data.dtype, data.shape, data.tobytes()) if is_small else None
        return value.key
    if kind is int or kind is bool or value is None:
        return kind, value
    if kind is tl.dtype:
        return value.name
    if kind is float:
        return value.hex()
    if kind is torch.Tensor:  # A kernel receives only its address.
        return value.dtype, value.data_ptr()
    return None


def _memoize(operation):
    """Cache an operation that does not access memory. Checking types takes most of its time, and steps repeat most operands."""
    results = {}

    def run(*operands, **options):
        key = tuple(map(_make_key, operands))
        if options or None in key:
            return operation(*operands, **options)
        if (result := results.get(key)) is None:
            if len(results) >= _MAX_RESULTS:
                results.clear()
            result = results[key] = operation(*operands)
        return result

    return run


def _bind(kernel, /, *args, **kwargs):
    bound = _get_signature(kernel).bind(*args, **kwargs)
    bound.apply_defaults()
    return bound.arguments


@cache
def tune_interpreter():
    builder = interpreter.interpreter_builder
    builder.options = replace(builder.options, sanitize_overflow=False)
    # Triton patches its language before each launch and restores it for the compiler, which never runs here.
    patch_once = cache(interpreter._patch_lang)
    store = builder.create_masked_store

    def patch_language(kernel):
        patch_once(kernel)
        return interpreter._LangPatchScope()

    def store_with_boolean_mask(pointers, values, mask, *options):
        """Comparing scalars yields a mask of integers, which the interpreter cannot use."""
        return store(pointers, values, interpreter.TensorHandle(mask.data.astype(bool), mask.dtype), *options)

    interpreter._patch_lang = patch_language
    # The tensors are already on the host, so a launch need not copy them there and back.
    interpreter.GridExecutor._init_args_hst = lambda _, args, kwargs: (args, kwargs)
    interpreter.GridExecutor._restore_args_dev = lambda *_: None
    builder.create_masked_store = store_with_boolean_mask
    interpreter.inspect = SimpleNamespace(
        **vars(inspect) | {"getfullargspec": cache(inspect.getfullargspec), "getcallargs": _bind}
    )
    interpreter._implicit_cvt = _memoize(interpreter._implicit_cvt)
    interpreter._get_np_dtype = _memoize(interpreter._get_np_dtype)
    for name in _PURE_OPERATIONS:
        setattr(interpreter.interpreter_semantic, name, _memoize(getattr(interpreter.interpreter_semantic, name)))
