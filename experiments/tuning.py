"""Searches for a method's best learning rate; used by several experiments."""

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple


class RateSearch(NamedTuple):
    """The learning rates that a search may try, in ascending order, and the first to try."""

    rates: Sequence[float]
    start: float

    def unless_given(self, rate: float | None) -> RateSearch:
        """This search, or one that only tries the rate that a user has given."""
        return self if rate is None else RateSearch((rate,), rate)


def tune[Result](
    train: Callable[[float], Result],
    score: Callable[[Result], Sequence[float]],
    search: RateSearch,
) -> tuple[float, Result]:
    """Returns a learning rate whose neighbors score no better, and the result of training with it.

    The search moves to larger rates while the score falls, and then to smaller ones.

    Args:
      train: Trains with a rate. It is called at most once for each.
      score: Numbers to minimize; later ones break ties. NaN is the worst.
      search: The rates.
    """
    best = search.rates.index(search.start)
    results = {best: train(search.start)}

    def score_at(index: int) -> list[float]:
        if index not in results:
            results[index] = train(search.rates[index])
        return [math.inf if math.isnan(number) else number for number in score(results[index])]

    for direction in (1, -1):
        while 0 <= best + direction < len(search.rates):
            if score_at(best + direction) >= score_at(best):
                break
            best += direction
    return search.rates[best], results[best]
