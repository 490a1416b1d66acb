"""Derives the sizes of shards from bandwidths."""

from __future__ import annotations

from collections.abc import Sequence

# Shard sizes are chosen by water-filling: machines with more spare bandwidth get more of the work. A *share*
# is the size of a machine's shard relative to the whole tensor.
#
# Take a tensor of S bytes and N machines with shares f that sum to 1. Machine i sends its contribution to the
# shards of the other machines, and sends its own reduced shard to the other N - 1 machines. In total it sends
# S * (1 + (N - 2) * f_i) bytes and receives the same amount. A share therefore costs time only on its owner's
# link, and a machine without a share moves each byte once in each direction, which is the lower bound.
#
# The shares below minimize the time of the slowest machine. Each machine gets as much as its spare bandwidth
# allows during that time (max-min fairness; Bertsekas & Gallager, Data Networks, section 6.5).

TOTAL_SHARES = 4096  # Shares are integers that sum to this value, so that every machine rounds identically.
# A link of unknown bandwidth is assumed to be this many times the fastest known link.
UNKNOWN_RATE_FACTOR = 64.0


def bottleneck_time(rates: Sequence[float], shares: Sequence[float] | None) -> float:
    """Return the relative transfer time of the slowest machine for these `shares` (None for equal shares)."""
    link_rates = _fill_unknown_rates(rates)
    count = len(rates)
    total = sum(shares) if shares is not None else count
    weights = shares if shares is not None else [1.0] * count
    return max(
        (1 + (count - 2) * weight / total) / rate for weight, rate in zip(weights, link_rates, strict=True)
    )


def _fill_unknown_rates(rates: Sequence[float]) -> list[float]:
    """Return `rates` with each unknown rate (0) replaced by a rate far above the known ones."""
    assumed_rate = UNKNOWN_RATE_FACTOR * max(rates)
    return [rate if rate > 0 else assumed_rate or 1.0 for rate in rates]


def owner_shares(rates: Sequence[float]) -> list[int] | None:
    """Return each machine's share of an all_reduce out of `TOTAL_SHARES`, or None for equal shares.

    A rate of 0 means that the bandwidth is unknown.
    """
    known = [rate for rate in rates if rate > 0]
    if len(rates) < 3 or not known or (min(known) == max(known) and len(known) == len(rates)):
        return None  # With two machines, the shares do not affect how many bytes are sent.
    link_rates = _fill_unknown_rates(rates)
    # The spare capacity of each link during the time that the slowest link needs for its own contribution.
    spare = [rate / min(link_rates) - 1.0 for rate in link_rates]
    if sum(spare) >= len(rates) - 2:
        shares = spare
    else:
        # Every link is needed. Solving sum(T * rate - 1) = N - 2 gives the time T for which all are busy.
        time = (2 * len(rates) - 2) / sum(link_rates)
        shares = [max(time * rate - 1.0, 0.0) for rate in link_rates]
    return _round_shares(shares)


def rooted_shares(rates: Sequence[float]) -> list[int] | None:
    """Return each machine's share of a broadcast or reduce, or None for equal shares.

    An owner forwards N - 2 copies of its shard in a broadcast, and receives N - 1 contributions to it in a
    reduce. No other traffic on its link depends on the shares. The shares are therefore proportional to the
    rates, which does not amplify measurement errors.
    """
    if len(rates) < 3 or min(rates) == max(rates):
        return None
    fastest = max(rates)
    return _round_shares([rate or fastest for rate in rates])


def _round_shares(shares: Sequence[float]) -> list[int]:
    """Scale shares to integers that sum to `TOTAL_SHARES`. The largest share absorbs the remainder."""
    total = sum(shares)
    rounded = [int(share / total * TOTAL_SHARES) for share in shares]
    rounded[rounded.index(max(rounded))] += TOTAL_SHARES - sum(rounded)
    return rounded
