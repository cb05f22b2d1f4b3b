"""The tables of the benchmark and of the ranking, made from the stored scores of these studies."""

from experiments.comparison.statistics import Stat
from experiments.studies import ranking
from experiments.studies.frontier import scores
from experiments.studies.frontier.entries import benchmark_of
from tests.tables import table

HEADLINE = ("allreduce", "diloco_4bit", "allreduce_2_epochs", "choco", "allreduce_1_epoch")


def frontier(split):
    return scores.table(scores.load_stored(benchmark_of(split)), split)


def headline():
    """Some entries on the skewed data, each against CHOCO-SGD with the same seeds."""
    benchmark = benchmark_of("skewed")
    stored = {score.name: score for score in scores.load_stored(benchmark) if score.split == "skewed"}
    choco, rows = stored[benchmark.entries["choco"].name], []
    for score in (stored[benchmark.entries[key].name] for key in HEADLINE):
        gain = Stat.over(own.average - other.average for own, other in zip(score.runs["WAN"], choco.runs["WAN"]))
        difference = "" if score is choco else f"{gain.mean:+.2f} ± {gain.error:.2f}".replace("-", "−")
        rows.append([score.name, score.quality(), difference, f"{score.point('WAN')[0]:.1f}"])
    return table("method | accuracy, % | less CHOCO-SGD's | seconds", rows)


TABLES = {"ranking_digits": lambda: ranking.table(ranking.load("digits"), brief=True)}
TABLES |= {f"frontier_{split}": lambda split=split: frontier(split) for split in ("even", "skewed", "roles")}
TABLES["frontier_headline"] = headline
