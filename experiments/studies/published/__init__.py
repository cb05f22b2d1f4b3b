"""Published and closed-form results, each beside the number that this toolkit finds: `gossip-sgd studies`."""
