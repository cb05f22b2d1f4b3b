"""Tunes the options of each method with equal budgets, by successive halving or local search."""
