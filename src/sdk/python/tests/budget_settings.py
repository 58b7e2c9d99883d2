"""The settings that tests/sdk/spending_cap.py expects of a gateway."""

from decimal import Decimal

from budget import Settings
from genai_prices.types import ClauseEquals, ModelInfo, ModelPrice, Tier, TieredPrices


def tiered(base: int) -> TieredPrices:
    return TieredPrices(Decimal(base), [Tier(4000, Decimal(2 * base))])


def settings_of(team: str) -> Settings:
    prices = ModelPrice(input_mtok=tiered(2), cache_write_mtok=tiered(3), output_mtok=tiered(8))
    return Settings(
        models=[ModelInfo("own", ClauseEquals("own"), context_window=8000, prices=prices)],
        default_max_tokens=1000,
        max_tokens_field="max_tokens" if team == "legacy" else "max_completion_tokens",
    )
