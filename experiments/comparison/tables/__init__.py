"""Computes the rows of a comparison, and formats them as text, Markdown, LaTeX or CSV."""
