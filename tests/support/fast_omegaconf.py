"""Faster equivalents of the functions that OmegaConf calls for each node of a config, as `cached_hydra` installs them.

The originals spend most of their time on imports in their bodies, and on `isinstance` with abstract base classes.
"""

import abc

from omegaconf import DictConfig, ListConfig, _utils, nodes
from omegaconf.base import Box, Node

_PLAIN_TYPES = {str, int, float, bool, type(None), dict, list}


class _NodeClass(abc.ABCMeta):
    """No class is registered as a virtual subclass of a node, so the plain check of instances gives the same answer."""

    __instancecheck__ = type.__instancecheck__


def _with_subclasses(cls):
    return {cls}.union(*map(_with_subclasses, cls.__subclasses__()))


def _children(box):
    content = box.__dict__["_content"]
    if isinstance(content, dict):
        return content.values()
    return content if isinstance(content, list) else ()


def invalidate_flags_cache(container):
    if container.__dict__["_flags_cache"] is not None:
        container.__dict__["_flags_cache"] = None
        for child in _children(container):
            child._invalidate_flags_cache()


def re_parent(container):
    for child in _children(container):
        if child is not None:
            attributes = child.__dict__
            attributes["_parent"] = container
            if attributes["_flags_cache"] is not None:
                child._invalidate_flags_cache()
            if isinstance(child, Box):
                child._re_parent()


def copy_value(node, memo):
    """OmegaConf's deep copy first makes and validates a node with a default value."""
    copied = object.__new__(type(node))
    copied.__dict__["_flags_cache"] = None
    node._deepcopy_impl(copied, memo)
    return copied


def _skipping_plain_values(check):
    return lambda value: type(value) not in _PLAIN_TYPES and not isinstance(value, Node) and check(value)


def list_replacements():
    """Return (owner, name, value) for each attribute to replace."""
    containers = DictConfig, ListConfig
    values = nodes.AnyNode, nodes.StringNode, nodes.IntegerNode, nodes.FloatNode, nodes.BooleanNode
    return [
        *((cls, "__class__", _NodeClass) for cls in _with_subclasses(Node)),
        *((cls, "_invalidate_flags_cache", invalidate_flags_cache) for cls in containers),
        *((cls, "_re_parent", re_parent) for cls in containers),
        *((cls, "__deepcopy__", copy_value) for cls in values),
        (_utils, "is_attr_class", _skipping_plain_values(_utils.is_attr_class)),
        (_utils, "is_dataclass", _skipping_plain_values(_utils.is_dataclass)),
    ]
