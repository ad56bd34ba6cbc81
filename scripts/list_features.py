"""Print the optional features of each engine's adapter, and what each patches. It needs no engine."""

from __future__ import annotations

from collections.abc import Iterable

from kvferry.workers.features.declarations import Part
from kvferry.workers.sglang.features import ADAPTER as SGLANG
from kvferry.workers.vllm.features import ADAPTER as VLLM


def _print_patches(parts: Iterable[Part]) -> None:
    for part in parts:
        for patch in part.patches:
            print(f"  Patches {patch.target} {patch.reason}. It would not need to with {patch.replacement}.")


def main() -> None:
    for adapter in (VLLM, SGLANG):
        print(f"{adapter.engine}: core")
        _print_patches(adapter.core)
        for feature in sorted(adapter.features, key=lambda each: each.name):
            print(f"{adapter.engine}: {feature.name}")
            if feature.requires:
                print(f"  Requires {', '.join(feature.requires)}.")
            print(f"  Without it: {feature.without}")
            _print_patches(feature.parts)


if __name__ == "__main__":
    main()
