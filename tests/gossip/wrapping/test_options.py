"""The signature of `wrap`, its typed keywords and `WrapOptions` name the same options."""

import dataclasses
import inspect

import gossip
from gossip.wrapping.build import WrapKeywords
from gossip.wrapping.options import WrapOptions


def test_keywords_and_defaults_agree():
    parameters = inspect.signature(gossip.wrap).parameters.values()
    defaults = {p.name: p.default for p in parameters if p.kind is p.KEYWORD_ONLY}
    assert set(defaults) == {"clock", *WrapKeywords.__annotations__}
    assert dataclasses.asdict(WrapOptions()).items() <= defaults.items()
