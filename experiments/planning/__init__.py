"""Searches for the graph, algorithm and compressor that reach a target fastest, given the speed of links and local steps."""
