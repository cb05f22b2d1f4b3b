"""Communication graphs: classical families, random graphs and real networks."""
