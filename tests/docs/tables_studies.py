"""The table of docs/results/algorithms.md, made from the stored scores of the study."""

from experiments.studies import ranking

TABLES = {"ranking_digits": lambda: ranking.table(ranking.load("digits"))}
