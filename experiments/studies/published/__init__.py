"""The published and closed-form results that `gossip-sgd studies` recomputes with this toolkit."""
