"""Rules that stand attackers, and the attacks: numbers of the literature, identities, and a run that must hold."""

from dataclasses import dataclass
from functools import partial

import pytest
import torch

import gossip
import graphs
from gossip import attacks, robust
from gossip.robust import RULES, Heard
from tests.support import configs, slow_unless
from tests.support.placed import SCHEDULES, N, Problem, sgd, start

ZERO = lambda x, workers, step: torch.zeros_like(x)  # noqa: E731


def heard(own, others, a=0.2, f=1) -> Heard:
    z = torch.tensor([own, *others], dtype=torch.float64)[None]
    weights = torch.full((1, len(others) + 1), a, dtype=torch.float64)
    weights[0, 0] = 1 - a * len(others)
    there = torch.ones_like(weights, dtype=torch.bool)
    return Heard(z, weights, there, torch.tensor([f]), torch.tensor([f * a], dtype=torch.float64))


FIVE = heard((0.0, 0.0), [(1.0, 0.0), (0.0, 2.0), (-3.0, 0.0), (8.0, 6.0)])


@pytest.mark.parametrize(
    ("rule", "wanted"),
    [
        (robust.mean, (1.2, 1.6)),
        (robust.clip_second, (0.08, 0.76)),
        (robust.clip_plus, (0.12, 0.64)),
        (robust.gts, (-0.4, 0.4)),
        (robust.trimmed_mean, (1 / 3, 2 / 3)),
        (robust.median, (0.0, 0.0)),
        (robust.geometric_median, (0.2558817967, 0.4504872200)),
        (robust.krum, (0.0, 0.0)),
        (partial(robust.krum, best=2), (0.5, 0.0)),
        (robust.nearest, (-0.5, 0.5)),
        (robust.ios, (-0.5, 0.5)),
        (lambda h: robust.mean(robust.premixed(h)), (0.05, 0.8)),
        (lambda h: robust.trimmed_mean(robust.premixed(h)), (-0.5, 0.5)),
    ],
)
def test_aggregation_rule_matches_reference_values(rule, wanted):
    assert rule(FIVE)[0].tolist() == pytest.approx(wanted, abs=1e-9)


def test_clip_he_uses_expected_clipping_radius():
    v, t = FIVE.z[0, 1:], 5**0.5
    wanted = sum(0.2 * d * min(1, t / float(d.norm())) for d in v)
    assert torch.allclose(robust.clip_he(FIVE)[0], wanted, rtol=0, atol=1e-12)


def chain(rule, beta, delta, epsilon, rounds=100) -> float:
    """(1/4) Σ (x − 100)² of an honest chain 0-1-2-3 from (0, 0, 200, 200) whose middle two each hear an attacker of dissensus."""
    x = torch.tensor([[0.0], [0.0], [200.0], [200.0]], dtype=torch.float64)
    edges = [[(1, 1 / 3)], [(0, 1 / 3), (2, beta)], [(1, beta), (3, 1 / 3)], [(2, 1 / 3)]]
    attacked = torch.tensor([0, 1, 1, 0])
    for _ in range(rounds):
        z, a = torch.zeros(4, 4, 1, dtype=torch.float64), torch.zeros(4, 4, dtype=torch.float64)
        for i, own in enumerate(edges):
            z[i, 0] = x[i]
            for k, (j, w) in enumerate(own, 1):
                z[i, k], a[i, k] = x[j], w
            if attacked[i]:
                z[i, 3] = x[i] - epsilon * sum(w * (x[j] - x[i]) for j, w in own) / delta
                a[i, 3] = delta
        there = a > 0
        there[:, 0] = True
        a[:, 0] = 1 - a[:, 1:].sum(1)
        x = rule(Heard(z, a, there, attacked, delta * attacked.double()))
    return float((x - 100).square().mean())


@pytest.mark.parametrize(
    ("rule", "setting", "wanted"),
    [
        ("mean", (0.19, 0.1, 0.05), 1.25116e-9),
        ("median", (0.19, 0.1, 0.05), 10000),
        ("trimmed_mean", (0.19, 0.1, 0.05), 10000),
        ("clip_plus", (0.19, 0.1, 0.05), 10000),
        ("clip_he", (0.19, 0.1, 0.05), 1693.27),
        ("gts", (0.19, 0.1, 0.05), 0.00276276),
        ("mean", (0.19, 0.1, 1), 10000),
        ("clip_he", (0.267, 0.05, 0.05), 2.146e-12),
        ("gts", (0.267, 0.05, 0.05), 7.919e-11),
        ("gts", (0.08, 0.2, 0.05), 13822.2),
        ("gts", (0.08, 0.2, 1), 3.452e7),
    ],
)
def test_chain_with_two_attackers_matches_reference_values(rule, setting, wanted):
    assert chain(RULES[rule], *setting) == pytest.approx(wanted, rel=3e-4)


@pytest.mark.parametrize("rule", RULES)
def test_rules_ignore_empty_neighbour_slots(rule):
    """A row of three with two empty slots is what it is without them."""
    three = heard((0.5, 1.0), [(1.0, 0.0), (0.0, 3.0)], f=0 if rule in ("nearest", "gts") else 1)
    pad = torch.nn.functional.pad
    five = Heard(pad(three.z, (0, 0, 0, 2)), pad(three.a, (0, 2)), pad(three.there, (0, 2)), three.f, three.b)
    assert torch.allclose(RULES[rule](three), RULES[rule](five), rtol=0, atol=1e-14)


@pytest.mark.parametrize("rule", RULES)
def test_a_worker_alone_keeps_its_model(rule):
    x = torch.tensor([[1.0, 2.0]])
    for premix in (False, True):
        algorithm = gossip.RobustGossip(rule=rule, byzantine=0, premix=premix)
        *_, last = gossip.simulate(ZERO, algorithm, graphs.complete(1), 1, x0=x)
        assert torch.equal(last.x, x)


@pytest.mark.parametrize("rule", ["mean", "clip_he", "clip_plus", "gts", "ios"])
def test_rule_with_byzantine_zero_matches_dpsgd(rule):
    algorithm, x = gossip.RobustGossip(rule=rule, byzantine=0), start()
    *_, last = gossip.simulate(ZERO, algorithm, SCHEDULES["idle"], 5, x0=x)
    *_, wanted = gossip.simulate(ZERO, gossip.DPSGD(), SCHEDULES["idle"], 5, x0=x)
    assert (last.x - wanted.x).abs().max() < 1e-14


def test_gts_with_uniform_weights_is_damped_nna():
    """GTS with uniform weights and b = f/n is x_i + (n − f)/n (NNA − x_i)."""
    x, n = FIVE.z[0, 0], 5
    assert torch.allclose(robust.gts(FIVE)[0], x + (n - 1) / n * (robust.nearest(FIVE)[0] - x), rtol=0, atol=1e-14)


def test_a_worker_needs_more_honest_neighbours_than_attackers():
    with pytest.raises(gossip.Incompatible, match=r"byzantine=1 is too large: worker 0 has 2 neighbours in round 0"):
        gossip.check(gossip.RobustGossip(), SCHEDULES["ring"])
    with pytest.raises(gossip.Incompatible, match="each of the 8 workers, got 3 numbers"):
        gossip.check(gossip.RobustGossip(byzantine=(0, 1, 0)), SCHEDULES["dense"])
    for wrong in ({"rule": "krumm"}, {"byzantine": -1}, {"byzantine": (1, 0.5)}, {"weight": 1.0}):
        with pytest.raises(ValueError, match=next(iter(wrong))):
            gossip.RobustGossip(**wrong)


# -- attacks ----------------------------------------------------------------------------------------------------------------


def attacked(attack, algorithm=None, rounds=1, x0=None, schedule=SCHEDULES["dense"]):
    algorithm = gossip.DPSGD() if algorithm is None else algorithm
    *_, last = gossip.simulate(ZERO, algorithm, schedule, rounds, x0=start() if x0 is None else x0, attack=attack)
    return last.x.clone()


def test_attack_changes_only_messages_to_honest_workers():
    x, W = start(), SCHEDULES["dense"](0).to_dense()
    said = x.clone()
    said[[1, 4]] *= -3
    wanted = W @ said
    wanted[[1, 4]] = (W @ x)[[1, 4]]  # attackers go on as if they were honest
    found = attacked(attacks.SignFlip((1, 4), scale=3.0), x0=x)
    wanted[[0, 2, 3, 5, 6, 7]] += 0
    assert (found - wanted).abs().max() < 1e-14


def test_omniscient_attacks_match_their_formulas():
    x, W = start(), SCHEDULES["dense"](0).to_dense()
    bad = [1, 4]
    honest = [i for i in range(N) if i not in bad]
    for attack in (
        attacks.InnerProduct(bad),
        attacks.ALittleIsEnough(bad),
        attacks.Dissensus(bad),
        attacks.Mimic(bad, 2),
    ):
        found = attacked(attack, x0=x)
        for i in honest:
            own = x[honest]  # the target and its honest neighbours
            pull = sum(W[i, j] * (x[j] - x[i]) for j in honest)
            lie = {
                attacks.InnerProduct: -0.1 * own.mean(0),
                attacks.ALittleIsEnough: own.mean(0) - attack.deviations(N) * own.std(0)
                if hasattr(attack, "z")
                else None,
                attacks.Dissensus: x[i] - 1.5 * pull / W[i, bad].sum(),
                attacks.Mimic: x[2],
            }[type(attack)]
            wanted = x[i] + pull + W[i, bad].sum() * (lie - x[i])
            assert (found[i] - wanted).abs().max() < 1e-13, attack


def test_dissensus_with_epsilon_one_stops_mixing():
    x = start()
    found = attacked(attacks.Dissensus((0,), epsilon=1.0), x0=x)
    assert (found - x)[1:].abs().max() < 1e-14


@pytest.mark.parametrize("algorithm", [gossip.Choco(compressor=gossip.Sign(), gamma=0.3), gossip.GradientTracking()])
def test_attacks_apply_to_compressed_and_multipart_messages(algorithm):
    """And the same bytes are counted as without an attack."""
    none, flipped = (
        list(gossip.simulate(Problem.drawn().gradient, algorithm, SCHEDULES["ring"], 3, x0=torch.zeros(13), attack=a))[
            -1
        ]
        for a in (None, attacks.SignFlip((2,)))
    )
    assert (none.bits, none.messages) == (flipped.bits, flipped.messages)
    assert (none.x - flipped.x).abs().max() > 1e-3


def test_invalid_or_incompatible_attacks_raise():
    relay = gossip.RelaySGD(sgd())
    tree = graphs.as_schedule(graphs.relay_tree(N))
    assert attacked(attacks.SignFlip((1,)), relay, schedule=tree).isfinite().all()
    with pytest.raises(
        gossip.Incompatible, match="Mimic needs workers to send the same model .* Use SignFlip or Noise"
    ):
        attacked(attacks.Mimic((1,), 2), relay, schedule=tree)
    for workers, words in (((8,), "must be from 0 to 7"), (tuple(range(8)), "at least one .* must be honest")):
        with pytest.raises(ValueError, match=words):
            attacked(attacks.SignFlip(workers))
    with pytest.raises(ValueError, match="must be distinct"):
        attacks.SignFlip((1, 1))
    with pytest.raises(ValueError, match="one of the attackers"):
        attacks.Mimic((1,), 1)
    with pytest.raises(ValueError, match="Asynchronous.* cannot be used with attack=SignFlip.*Set attack=None"):
        next(gossip.simulate(ZERO, gossip.DPSGD(), SCHEDULES["ring"], 1, x0=start(), clock=gossip.Asynchronous(),
                             attack=attacks.SignFlip()))  # fmt: skip


@pytest.mark.parametrize(
    "attack",
    [
        attacks.SignFlip((0, 6)),
        *(
            slow_unless(False, attack)
            for attack in (attacks.Dissensus((0, 6)), attacks.InnerProduct((0, 6)), attacks.Noise((0, 6), 10.0))
        ),
    ],
    ids=lambda attack: type(attack).__name__,
)
def test_robust_rules_withstand_attack_that_breaks_the_mean(attack):
    """Twelve equal quadratics, all connected: honest models stay near the optimum but under the mean."""
    problem = Problem.drawn(12, noise=0.0, curvature=1.0)
    problem.b.copy_(problem.b[0] + 0.1 * (problem.b - problem.b.mean(0)))
    honest, off = [i for i in range(12) if i not in attack.workers], {}
    for rule in ("mean", "clip_plus", "gts", "trimmed_mean", "median", "geometric_median", "nearest", "ios"):
        algorithm = gossip.RobustGossip(sgd(0.1), rule=rule, byzantine=2)
        *_, last = gossip.simulate(problem.gradient, algorithm, graphs.complete(12), 60, x0=problem.b[0], attack=attack)
        off[rule] = float((last.x[honest] - problem.b.mean(0)).abs().max())
    assert off.pop("mean") > 3 * max(off.values())
    assert max(off.values()) < 0.5


# -- the command ---------------------------------------------------------------------------------------------------------


def trained(*overrides) -> dict:
    """The last row of metrics of a run on digits, twelve workers, the data dealt at random."""
    from experiments.runners import building, trainer
    from experiments.runners.loop import TrainingLoop

    common = ["n=12", "task=digits", "partition=iid", "rounds=60", "evaluate_every=60", "track=off", "progress=false"]
    config = configs.config(*common, *overrides)
    rows: list[dict] = []
    TrainingLoop(trainer.start_run(config, building.build(config)), config, rows.append).train()
    return rows[-1]


RING_OF_12 = ("topology=ring", "attack.workers=[0,6]")


@pytest.mark.slow
def test_on_a_ring_with_two_attackers_clipped_gossip_holds_and_the_mean_does_not():
    undisturbed = trained("topology=ring")["eval/average/accuracy"]
    attack = ("attack=sign_flip", *RING_OF_12)
    broken = trained(*attack)["eval/average/accuracy"]
    clipped = trained(*attack, "algorithm=clipped_gossip", "algorithm.tau=0.1")["eval/average/accuracy"]
    assert broken < undisturbed - 0.1
    assert clipped > undisturbed - 0.03


def test_metrics_exclude_attackers():
    """Under the median on a complete graph the honest ten agree; the flipped labels of two do not count."""
    rule = ("algorithm=robust_gossip", "algorithm.rule=median", "algorithm.byzantine=2")
    attack = ("attack=label_flip", "attack.workers=[0,6]")
    row = trained("topology=complete", "rounds=20", "evaluate_every=20", *rule, *attack)
    assert row["consensus/distance"] < 1e-9
    assert row["eval/worst/accuracy"] > 0.4  # chance is 0.1


@pytest.mark.parametrize(
    ("overrides", "words"),
    [
        (["attack=sign_flip", "launch=workers"], "cannot be used with launch=workers.*Use launch=here"),
        (["attack=sign_flip", "clock=asynchronous"], "cannot be used with an attack.*Set attack=none"),
        (["attack=label_flip", "task=quadratic"], "has no labels"),
        (["attack=sign_flip", "attack.workers=[12]"], "must be from 0 to 11"),
    ],
)
def test_invalid_attack_config_raises(overrides, words):
    with pytest.raises((ValueError, gossip.Incompatible), match=words):
        trained("topology=ring", *overrides)


@pytest.mark.parametrize("algorithm", [gossip.AllReduce(), gossip.SparseLoCo()])
def test_ineffective_attack_raises_or_warns(algorithm):
    """Averages over all are no messages between neighbours; a worker with wrong labels has its part in them."""
    run = partial(gossip.simulate, ZERO, algorithm, graphs.complete(4), 1, x0=torch.zeros(2))
    with pytest.raises(
        gossip.Incompatible, match="SignFlip would have no effect on an algorithm that sends to all workers at once"
    ):
        list(run(attack=attacks.SignFlip()))
    with pytest.raises(gossip.Incompatible, match="LabelFlip would have no effect: function has no method flip_labels"):
        list(run(attack=attacks.LabelFlip()))


@dataclass(frozen=True)
class Constant(attacks.Attack):
    value: str = "nan"

    def __call__(self, seen):
        return torch.full_like(super().__call__(seen), float(self.value))


@pytest.mark.integration
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("rule", [*sorted(set(RULES) - {"mean"}), "ClippedGossip"])
def test_rules_treat_nan_inf_and_huge_messages_as_outliers(rule, dtype):
    for n, f, premix in [(5, 1, False), (7, 2, False), (11, 3, False), (13, 5, False), (7, 2, True)]:
        f = 1 if rule == "clip_second" else f
        algorithm = (
            gossip.RobustGossip(rule=rule, byzantine=f, premix=premix) if rule in RULES else gossip.ClippedGossip()
        )
        x0 = torch.rand(n, 3, dtype=dtype, generator=torch.Generator().manual_seed(0))
        ends = {}
        for value in ("1e6", "-1e6", "nan", "inf", "-inf", "1e15", "1e30", str(torch.finfo(dtype).min)):
            attack = Constant(tuple(range(f)), value)
            ends[value] = next(gossip.simulate(ZERO, algorithm, graphs.complete(n), 1, x0=x0, attack=attack)).x[f:]
            assert ends[value].abs().max() < 3, (n, value)
            assert torch.allclose(ends[value], ends["-1e6" if value[0] == "-" else "1e6"], atol=1e-3), (n, value)
