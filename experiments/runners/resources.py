"""`graphs.resources` for the process of a sweep, which starts its pool without importing torch."""

from experiments.deprecated import load_from_graphs

_resources = load_from_graphs("resources")
cores = _resources.cores
find_free_memory = _resources.find_free_memory
find_granted_memory = _resources.find_granted_memory
