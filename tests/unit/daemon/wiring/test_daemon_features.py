# SPDX-License-Identifier: GPL-2.0-or-later
"""Features are joined without a loss."""

from dataclasses import fields

import pytest

from enforcer.daemon.wiring.feature import Feature, combine


@pytest.mark.parametrize("hook", [each.name for each in fields(Feature)])
def test_each_hook_of_each_feature_is_kept_in_the_order_of_the_features(hook):
    verbs = isinstance(getattr(Feature(), hook), dict)
    first, second = (Feature(**{hook: {name: name} if verbs else (name,)}) for name in ("b", "a"))
    assert list(getattr(combine(first, Feature(), second), hook)) == ["b", "a"]


def test_a_verb_for_everybody_cannot_hide_one_for_root():
    with pytest.raises(ValueError, match="same name: fence-run"):
        combine(Feature(acting={"fence-run": print}), Feature(reading={"fence-run": print}))
