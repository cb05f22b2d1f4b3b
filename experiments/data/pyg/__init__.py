"""Adapts the data and models of PyTorch Geometric to node and graph classification."""
