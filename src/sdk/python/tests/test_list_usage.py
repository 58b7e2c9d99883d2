from collections.abc import Iterable

import pytest

from distributed_rate_limiter import Client, InvalidRequestError, KeyUsage


def test_usage_is_listed_and_filtered(client: Client, key: str) -> None:
    def find(entries: Iterable[KeyUsage]) -> list[KeyUsage]:
        return [entry for entry in entries if entry.key == key]

    client.check("listed", key, cost=9)
    [entry] = find(client.list_usage("listed", min_share=0.8))
    assert (entry.policy, entry.tier, entry.share) == ("listed", None, 0.9)
    assert [(usage.used, usage.limit) for usage in entry.limits] == [(9, 10), (9, 100)]
    assert not find(client.list_usage("listed", min_share=0.8, type="token_bucket"))

    client.set_override("listed", key, tier="pro")
    [entry] = find(client.list_usage("listed"))
    client.delete_override("listed", key, layer="permanent")
    assert entry.tier == "pro"


def test_listing_usage_needs_stored_keys(client: Client) -> None:
    with pytest.raises(InvalidRequestError, match="store_keys"):
        list(client.list_usage("api"))
