from array import array

from kvferry.workers.sglang.request.bad_prefixes import BadPrefixes


def pack(*tokens):
    return array("q", tokens)


def test_only_prompts_with_the_whole_prefix_in_its_namespace_move():
    prefixes = BadPrefixes()
    prefixes.add(None, None, pack(1, 2, 3, 4))
    prefixes.add(None, None, pack(9, 9))
    assert prefixes.choose_key(None, None, pack(1, 2, 3, 4, 5))
    assert prefixes.choose_key(None, None, pack(1, 2, 3, 5, 5)) is None
    assert prefixes.choose_key(None, None, pack(1, 2, 3)) is None
    assert prefixes.choose_key(None, "tenant", pack(1, 2, 3, 4, 5)) is None
    assert prefixes.choose_key("adapter", None, pack(1, 2, 3, 4, 5)) == "adapter"


def test_prefix_that_is_bad_under_its_new_key_moves_again():
    prefixes = BadPrefixes()
    keys = [None]
    for _ in range(3):
        prefixes.add(keys[-1], None, pack(1, 2))
        keys.append(prefixes.choose_key(None, None, pack(1, 2, 3)))
    assert len(set(keys)) == 4
    assert prefixes.choose_key(keys[-1], None, pack(1, 2, 3)) == keys[-1]
