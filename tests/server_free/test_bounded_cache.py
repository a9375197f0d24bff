"""The size-bounded cache of a plan."""

from flwr_gossip.server_free.plan_cache import MAX_ELEMENTS, BoundedCache


def test_the_cache_is_bounded_and_keeps_the_latest_result() -> None:
    recent: BoundedCache[range] = BoundedCache()
    sizes = [10, MAX_ELEMENTS // 2, 0, MAX_ELEMENTS // 2, 2 * MAX_ELEMENTS, 3]
    for key, size in enumerate(sizes):
        assert recent.keep(key, range(size)) == range(size)
        assert recent.get(key) == range(size)
        held = [value for k in range(len(sizes)) if (value := recent.get(k)) is not None]
        assert sum(map(len, held)) <= max(MAX_ELEMENTS, size)
    assert recent.get("never") is None
