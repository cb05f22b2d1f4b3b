"""The parts of `gossip.Problem`: the checks of its arguments, the calls of its formulas, and their mean over all workers."""
