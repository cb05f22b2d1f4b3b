"""Draws the curves, panels and heat maps of a comparison."""
