"""`plan(model, batch)` measures the model and the network, and chooses the algorithm, graph and options for `wrap`."""

from gossip.planning.candidates import Choice, choices
from gossip.planning.planned import Planned, plan
from gossip.planning.ranking import FASTER

__all__ = ["FASTER", "Choice", "Planned", "choices", "plan"]
