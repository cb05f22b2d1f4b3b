"""The options from which commands are drawn. A value * stands for any choice of a config group that needs no file."""

from experiments.config.validation.schema import CONF

COMMON = ["n=4", "rounds=12", "evaluate_every=3", "checkpoint_every=1000", "track=off", "progress=false"]
NODES = "task=nodes task.data=own.py:graph"
NORMED = "task.model=own.py:normed"
MEASURED = "evaluate_with=own.py:measure"

# An alternative is repeated to make it likelier.
METHODS = ["algorithm=dpsgd", "algorithm=adpsgd", "algorithm=choco compressor=*"] * 3
METHODS += ["recipe=adpsgd_live", "recipe=choco_topk", "recipe=*", "algorithm=*"]
TASKS = [
    NORMED,
    f"{NORMED} buffers=mix",
    f"{NORMED} batchnorm=pool",
    "task.model=own.py:dropped",
    "task.model=own.py:dropped task.loss=own.py:penalized",
    NODES,
    f"{NODES} task.split_by=louvain task.model=sage",
    f"{NODES} task.split_by=metis topology=quotient",
    "task.augment=true",
    "task.model=cnn task.model.channels=[4]",
    "task=least_squares",
    "task=least_squares task.l1=0.05",
    "task=random_quadratic task.sigma=0.1",
]
DECAYED = "optimizer=momentum optimizer.weight_decay=0.01 decay_biases=false decay_norms=false"
# Topics, each with its weight and its alternatives. A command has a method, and one alternative from two to six topics.
TOPICS = [
    (12, TASKS),
    (3, ["topology=complete", "topology=star", "topology=torus n=9", "topology=solo", "n=5", "n=2"]),
    (2, ["topology=* n=8"]),
    (2, ["schedule=*", "schedule=*", "schedule=one_peer_exponential", "schedule=matchings", "weights=*"]),
    (5, ["optimizer=momentum", DECAYED, "optimizer=adam", "optimizer=*"]),
    (2, ["scheduler=multistep", "scheduler=step scheduler.step_size=5", "scheduler=inverse_time"]),
    (1, ["scheduler=exponential", "scheduler=exponential scheduler.unit=epochs scheduler.every=0.3"]),
    (1, ["scheduler=inverse_sqrt", "scheduler=own.py:linear"]),
    (1, ["schedule=redrawn topology=erdos_renyi", "schedule=redrawn topology=random_regular n=8"]),
    (2, ["scheduler=cosine", "scheduler=cosine cosine_floor=0.1"]),
    (2, ["warmup_steps=5", "warmup_epochs=0.3", "warmup_steps=5 warmup_from=0.0001"]),
    (
        3,
        [
            "local_steps=2",
            "local_steps=3 sampling=replacement",
            "local_epochs=0.2 sampling=cyclic",
            "interval=0.025 cost=stragglers",
        ],
    ),
    (3, ["accumulate=2", "accumulate=3", "batch=8", "batch=100", "batch=null"]),
    (3, ["partition=*", "partition=*", "partition=iid"]),
    (4, ["cost=stragglers", "cost=wan", "cost=lan cost/work=exponential", "cost=*"]),
    (3, ["faults=kill", "faults=rejoin", "faults=drop", "faults=*"]),
    (
        2,
        [
            "validation=0.1 keep_best=val_accuracy evaluate_also=log",
            "validation=0.2",
            "worker_tests=0.2 keep_best=loss",
        ],
    ),
    (
        2,
        [
            "epochs=2",
            "budget=simulated:0.3 cost=stragglers",
            "budget=simulated:0.3 cost=wan",
            "budget=gradients:500",
            "stop=loss:2.2",
        ],
    ),
    (2, ["evaluate_train=true", "evaluate_train=50", "evaluate_workers=false", "evaluate_every_epochs=0.3"]),
    (2, ["evaluate_objective=true evaluate_also=[1,5,99]"]),
    (1, [MEASURED, f"{MEASURED} higher_is_better=noise_error", f"{MEASURED} lower_is_better=noise_error"]),
    (3, ["final_average=true", "final_average=timed cost=wan", "init=independent", "overlap=true", "per_layer=true"]),
    (3, ["clip=0.5", "label_smoothing=0.1", "objective=samples", "dtype=float64", "precision=bf16", "nonfinite=skip"]),
    (1, ["clock=*", "clock=*", "attack=*", "attack=* final_average=true average_attackers=true"]),
]
# Options that must not change the training. One alternative of each line is added to a command.
OBSERVERS = [
    ["evaluate_every=1", "evaluate_every=6 evaluate_also=log"],
    ["", "evaluate_train=true", "evaluate_train=true"],
    ["", MEASURED, MEASURED],
    ["", "evaluate_workers=false", "evaluate_workers=false"],
    ["", "", "evaluate_objective=true"],
    ["", "audit=true", "audit=false"],
    ["", "checkpoint_every=0", "checkpoint_every=2"],
    ["", "progress=true", "deterministic_algorithms=true"],
]
SAVING = ["", "", "checkpoint_sharded=true", "checkpoint_background=true"]

LEFT_OUT = {
    "seed": "the relation `sweep` varies it",
    "resume": "the relation `resume` sets it",
    "launch": "the relation `processes` sets it",
    "resume_average": "such a run is meant to differ from the unbroken one",
    "study": "a study sets all options, for long runs",
    "resume_changed": "such a run is meant to differ from the unbroken one",
    **dict.fromkeys(["fitted", "before_resume"], "the run fills it in"),
    "code": "it is only a label",
    "force": "an unsupported combination need not satisfy the relations",
    "count_idle": "it only restores what random walks counted before 0.5.0",
    "decay_also": "its pattern depends on the model",
    "compile": "compiling takes longer than all other commands of a seed",
    "measure_gap": "the measurement takes seconds",
    **dict.fromkeys(["device", "backend"], "it needs a GPU, see tests/laws/device"),
    **dict.fromkeys(["tokens", "warmup_tokens", "evaluate_every_tokens"], "it needs a language model and its text"),
}


def choose(alternatives, rng):
    """Return the overrides of one of the alternatives."""
    overrides = []
    for override in rng.choice(alternatives).split():
        key, _, value = override.partition("=")
        if value == "*":
            files = [file for file in sorted((CONF / key).glob("*.yaml")) if b"???" not in file.read_bytes()]
            value = rng.choice(files).stem
        overrides.append(f"{key}={value}")
    return overrides


def draw_command(rng):
    topics = sorted(TOPICS, key=lambda topic: rng.expovariate(topic[0]))  # a weighted shuffle
    overrides = choose(METHODS, rng)
    for _, alternatives in topics[: rng.randint(2, 6)]:
        overrides += choose(alternatives, rng)
    if "faults=pause" in overrides:  # it needs simulated time
        overrides.insert(0, "cost=lan")
    return merge(overrides)


def merge(overrides):
    """Keep the last value of each key."""
    return list({override.partition("=")[0]: override for override in overrides}.values())
