"""Makes Triton's interpreter fast enough to serve. This uses its private names, which is why Triton is pinned."""

from dataclasses import replace
from functools import cache

from triton.runtime import interpreter


@cache
def tune_interpreter():
    builder = interpreter.interpreter_builder
    builder.options = replace(builder.options, sanitize_overflow=False)
    # Triton patches its language before each launch and restores it for the compiler, which never runs here.
    patch_once, store = cache(interpreter._patch_lang), builder.create_masked_store

    def patch_language(kernel):
        patch_once(kernel)
        return interpreter._LangPatchScope()

    def store_with_boolean_mask(pointers, values, mask, *options):
        """Comparing scalars yields a mask of integers, which the interpreter cannot use."""
        return store(pointers, values, interpreter.TensorHandle(mask.data.astype(bool), mask.dtype), *options)

    interpreter._patch_lang = patch_language
    builder.create_masked_store = store_with_boolean_mask
