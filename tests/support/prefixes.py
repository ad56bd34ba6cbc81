"""A plain comparison of prefixes, for oracles and fake engines."""


def count_common(first, second):
    """Return the length of the longest common prefix of two sequences."""
    num_common = 0
    end = min(len(first), len(second))
    while num_common < end:  # Slices compare long prompts much faster than single items do.
        middle = (num_common + end + 1) // 2
        if first[num_common:middle] == second[num_common:middle]:
            num_common = middle
        else:
            end = middle - 1
    return num_common
