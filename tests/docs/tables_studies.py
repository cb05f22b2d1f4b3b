"""The tables of docs/results/algorithms.md, made from the stored scores of the study."""

from experiments.studies import ranking

TABLES = {f"ranking_{data}": lambda data=data: ranking.table(ranking.load(data)) for data in ("digits", "fashion")}
