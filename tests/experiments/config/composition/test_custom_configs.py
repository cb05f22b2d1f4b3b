"""A setting in the user's YAML files takes effect, or the user is told."""

import json
import warnings
from pathlib import Path

import pytest
from hydra import compose, initialize_config_dir

from experiments import compare, train, tune
from experiments.config.options import compose_cached, make_config, replace_config_dir
from experiments.config.sweeps import sweep, swept_options
from experiments.config.validation import unused
from experiments.record import records
from experiments.record.names import run_name
from tests.support.command import here  # noqa: F401

HEADER = "# @package _global_\n"
SMALL = ["task=quadratic", "rounds=2", "track=off", "progress=false"]
PAIRS = """
sizes: {small: {n: 4, batch: 64}, large: {n: 8, batch: 32}}
size: small
n: ${sizes.${size}.n}
batch: ${sizes.${size}.batch}
"""


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("conf").mkdir()


def write(name, text):
    path = Path("conf", f"{name}.yaml")
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def config(*words):
    return make_config(replace_config_dir(["--config-dir", "conf", *words]))


@pytest.fixture
def run_sweep(here):  # noqa: F811
    def run(*words, folder="s"):
        here("-m", "--config-dir", "conf", *words, f"hydra.sweep.dir={folder}")
        return sweep.read_jobs(Path(folder))

    return run


@pytest.mark.parametrize("choice", ["study=mine", "recipe=mine", "+experiment=mine", "+custom=mine"])
def test_a_file_without_a_package_header_applies(choice):
    write(choice.lstrip("+").replace("=", "/"), "defaults: [{override /topology: star}]\nn: 4\noptimizer: {lr: 0.7}")
    assert config(choice) == config("topology=star", "n=4", "optimizer.lr=0.7")


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("algorithm: choco\ncompressor: topk", "algorithm=choco compressor=topk"),
        ("algorithm: choco\nalgorithm.gamma: 0.3", "algorithm=choco algorithm.gamma=0.3"),
        ("algorithm: adpsgd", "algorithm=adpsgd"),
        ("task: {model: cnn}", "task/model=cnn"),
        ("task.model: cnn\ncost: wan", "task/model=cnn cost=wan"),
        ("track: off", "track=off"),
    ],
)
def test_a_file_may_write_options_as_the_command_line_does(text, words):
    write("experiment/e", HEADER + text)
    assert config("+experiment=e") == config(*words.split())


def test_a_label_does_not_load_the_built_in_study_of_its_name():
    write("experiment/label", "study: consensus")
    with pytest.raises(ValueError, match="may be a label or the built-in study.*override /study: consensus"):
        config("+experiment=label")
    write("experiment/loads", "defaults: [{override /study: consensus}]")
    assert config("+experiment=loads")["n"] == 25


def test_the_command_line_overrides_a_choice_by_a_plain_key():
    write("study/s", "topology: star")
    assert config("study=s", "topology=torus") == config("topology=torus")


@pytest.mark.parametrize("mistake", ["lr=0.7", "algoritm=choco", "n=four", "algorithm=chocco", "algorithm=[1]"])
def test_a_mistake_in_a_file_gets_the_message_of_the_command_line(mistake):
    write("experiment/e", HEADER + mistake.replace("=", ": "))
    with pytest.raises(ValueError, match=".") as on_command_line:
        make_config([mistake])
    with pytest.raises(ValueError, match=".") as in_file:
        config("+experiment=e")
    assert str(in_file.value).endswith(str(on_command_line.value).removeprefix(f"{mistake}: "))


@pytest.mark.parametrize(
    ("name", "text", "word", "message"),
    [
        ("custom/c", "n: 4", "+custom=c", "custom/c.yaml has no effect.*# @package _global_"),
        ("experiment/e", "n: 4", "experiment=e", r"Add it with a plus: \+experiment=e"),
        ("study/s", "width: 4", "study=s", "In study/s.yaml: there is no key width"),
        ("study/s", "n: [4", "study=s", "study/s.yaml cannot be read"),
        ("recipe/r", "- n=4", "recipe=r", "pass recipe=.*conf/recipe/r.yaml"),
        ("algorithm/choco", "defaults: [choco, _self_]", "algorithm=choco", "names itself.*another name"),
        ("recipe/dpsgd", "defaults: [/recipe/dpsgd@_here_]", "recipe=dpsgd", "names itself.*another name"),
        ("study/s", "n: 4", "+unused=4", r"\+unused=4: there is no key unused"),
    ],
)
def test_a_file_that_would_have_no_effect_is_refused(name, text, word, message):
    write(name, text)
    with pytest.raises(ValueError, match=message):
        config(word)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize(
    "path", ["recipe/sampled_dpsgd", "recipe/easgd_baseline", "study/consensus", "study/choco_convex"]
)
def test_a_file_replaces_the_built_in_one_with_its_values_for_each_method(path):
    group, name = path.split("/")
    for each in (path, f"{group}/mine"):
        write(each, "optimizer.lr: 0.03")
    words = ["algorithm=choco", "compressor=topk"]
    assert config(f"{group}={name}", *words) == config(f"{group}=mine", *words)


def test_an_exact_copy_of_a_study_keeps_its_values_for_each_method():
    write("study/choco_convex", "")
    Path("conf/study/choco_convex.yaml").write_bytes((train.CONF / "study/choco_convex.yaml").read_bytes())
    words = ["--config-dir", "conf", "study=choco_convex", "recipe=choco_topk"]
    assert compose_cached(tuple(replace_config_dir(words))).algorithm.gamma == 0.04


def test_a_replaced_file_leaves_the_other_built_in_ones():
    words = ("study=choco_convex_authors", "algorithm=choco", "compressor=topk")
    gamma = compose_cached(words).algorithm.gamma
    write("study/choco_convex", "n: 4")
    write("algorithm/fedprox", "defaults: [dpsgd]")
    assert compose_cached(tuple(replace_config_dir(["--config-dir", "conf", *words]))).algorithm.gamma == gamma
    assert config("algorithm=fedprox")["algorithm"]["_target_"] == "gossip.DPSGD"


def test_helper_keys_set_several_options_and_are_dropped_from_the_config():
    write("study/pairs", PAIRS)
    write("scale/large", "n: 8\nbatch: 32")
    expected = config("n=8", "batch=32")
    assert config("study=pairs", "size=large") == expected
    assert config("study=pairs", "n=8", "batch=32") == expected
    assert config("+scale=large", "n=${scale.n}", "batch=${scale.batch}") == expected
    assert make_config(["+k=8", "n=${k}"]) == expected


@pytest.mark.parametrize("length", ["epochs=1", "budget=megabytes:0.1"])
def test_helper_keys_work_with_other_lengths(length):
    assert make_config(["+k=4", "n=${k}", length]) == make_config(["n=4", length])


@pytest.mark.parametrize("text", ["defaults: [train, _self_]\nn: 4\ntopology: star", "n: 4\ntopology: star"])
@pytest.mark.parametrize("flags", ["--config-dir conf --config-name mine", "-cp conf -cn=mine.yaml"])
def test_custom_primary_config_extends_train_yaml(text, flags):
    write("mine", text)
    assert make_config(replace_config_dir(flags.split())) == config("n=4", "topology=star")


@pytest.mark.parametrize(
    ("word", "key"), [("task/model=cnn", "task.model.hidden"), ("partition=iid", "partition.alpha")]
)
def test_an_option_of_a_replaced_choice_is_left_out_with_a_warning(word, key):
    write("study/s", "task: {model: {hidden: [8]}}" if "model" in key else "partition: {alpha: 0.5}")
    with pytest.warns(UserWarning, match=f"{key} is set in a config file, but is not used"):
        assert config("study=s", word) == config(word)
    with pytest.raises(ValueError, match=f"{key} is not an option"):
        config("study=s", word, f"{key}=1")


def test_a_sweep_may_set_the_options_and_helper_keys_of_the_files_that_it_sweeps_over():
    for name in "ab":
        write(f"experiment/{name}", f"{PAIRS}compressor: topk")
    words = ["-m", "+experiment=a,b", "size=large", "compressor.ratio=0.2", "seed=1", "--config-dir", "conf"]
    marked = swept_options.mark_swept_options(words, train.CONF)
    assert marked == [*words[:2], "++size=large", "++compressor.ratio=0.2", *words[4:]]


def test_other_hydra_applications_keep_their_loader():
    config()
    write("theirs", "anything: 1")
    with initialize_config_dir(str(Path("conf").resolve()), version_base="1.3"):
        assert compose("theirs") == {"anything": 1}


CLASSES = """
import gossip

class Plain(gossip.Algorithm):
    optimizer: gossip.OptimizerFactory = gossip.sgd

class Child(gossip.Choco):
    gamma: float = 0.2

class Fixed(gossip.DPSGD):
    def __init__(self):
        super().__init__(optimizer=gossip.sgd)

def make():
    return gossip.DPSGD()
"""


@pytest.mark.parametrize("text", ["algorithm: {}", "defaults:\n- override /algorithm: {}"])
def test_a_file_may_choose_a_python_file(text):
    name = f"in_yaml_{len(text)}.py"  # which no other test has made known to Hydra
    Path(name).write_text(CLASSES)
    write("study/s", text.format(f"{name}:make"))
    assert config("study=s")["algorithm"]["_file_"] == f"{name}:make"


@pytest.mark.integration
def test_a_grid_may_choose_a_python_file_and_a_misspelt_key_leaves_the_folder_free(run_sweep):
    Path("in_grid.py").write_text(CLASSES)
    write("study/s", "n: 4\nhydra: {sweeper: {params: {algorithm: 'in_grid.py:make'}}}")
    with pytest.raises(SystemExit, match="Did you mean optimizer.lr"):
        run_sweep("study=s", "lr=0.1,0.2", *SMALL)
    (run,) = run_sweep("study=s", *SMALL)
    assert run.config["algorithm"]["_file_"] == "in_grid.py:make"


def test_a_class_that_would_ignore_the_optimizer_is_refused():
    Path("mine.py").write_text(CLASSES)
    for word in ("optimizer.lr=0.8", "optimizer=adam"):
        with pytest.raises(ValueError, match="would have no effect.*@dataclass"):
            make_config(["algorithm=mine.py:Plain", word])
        assert "no effect" in unused.describe_ignored_options(make_config(["algorithm=mine.py:Fixed", word]), [word])[0]


@pytest.mark.parametrize(
    ("algorithm", "note"),
    [
        ("mine.py:Plain", "Plain is not a dataclass"),
        ("mine.py:Child", "annotations of gamma define no options"),
        ("mine.py:make", "optimizer.lr=… has no effect"),
        ("choco", None),
    ],
)
def test_options_that_do_not_reach_a_class_get_a_note(algorithm, note):
    Path("mine.py").write_text(CLASSES)
    words = [f"algorithm={algorithm}", "optimizer.lr=0.1"]
    notes = unused.describe_ignored_options(make_config(words), words)
    assert note in " ".join(notes) if note else not notes


@pytest.mark.integration
def test_each_swept_study_runs_its_own_grid_in_the_folder_of_the_sweep(run_sweep, capsys):
    write("study/a", "n: 4\nhydra: {sweep: {dir: elsewhere}, sweeper: {params: {seed: '0,1', rounds: '7,8'}}}")
    write("study/b", "n: 3\nhydra: {sweeper: {params: {optimizer.lr: '0.01,0.02'}}}")

    def list_settings(runs):
        return [(run.config["n"], run.config["seed"], run.config["optimizer"]["lr"]) for run in runs]

    first = run_sweep("study=a", *SMALL)
    runs = run_sweep("study=b,a", *SMALL)
    assert list_settings(runs) == [(3, 0, 0.01), (3, 0, 0.02), (4, 0, 0.1), (4, 1, 0.1)]
    assert [run.header["started"] for run in runs[2:]] == [run.header["started"] for run in first]
    assert "sweep: 4 jobs" in capsys.readouterr().out
    assert sweep.find_varied_overrides(Path("s"), runs[1].status["overrides"]) == ["optimizer.lr=0.02", "study=b"]


@pytest.mark.integration
def test_swept_study_does_not_change_the_sweep_folder(here):  # noqa: F811
    for name in "ab":
        write(f"study/{name}", f"n: 4\nhydra: {{sweep: {{dir: {name}}}}}")
    here("-m", "--config-dir", "conf", "study=a,b", *SMALL)
    assert len(records.find(Path("runs"))) == 2


@pytest.mark.integration
def test_a_sweep_that_began_without_its_grids_continues_without_them(run_sweep):
    write("study/a", "n: 4")
    write("study/b", "n: 3")
    run_sweep("study=a,b", *SMALL)
    write("study/b", "n: 3\nhydra: {sweeper: {params: {seed: '0,1'}}}")
    with pytest.warns(UserWarning, match="study=b -> seed=0,1 are not run"):
        assert len(run_sweep("study=a,b", *SMALL)) == 2


@pytest.mark.integration
def test_compare_names_custom_groups_and_helper_keys(run_sweep, capsys):
    write("study/pairs", PAIRS)
    write("experiment/slow", "optimizer.lr: 0.01")
    write("experiment/fast", "optimizer.lr: 0.02")
    runs = run_sweep("study=pairs", "size=small,large", "+experiment=slow,fast", *SMALL)
    assert [(run.config["n"], run.config["batch"]) for run in runs] == [(4, 64), (4, 64), (8, 32), (8, 32)]
    assert "no effect" not in capsys.readouterr().out
    assert list(compare("s", by="experiment,size", figure=False).members) == [
        "slow small",
        "fast small",
        "slow large",
        "fast large",
    ]
    assert list(compare("s", by="size", where={"+experiment": "fast"}, figure=False).members) == ["small", "large"]


@pytest.mark.integration
def test_compare_labels_by_recipe_file_and_run_names_show_varied_options(run_sweep):
    for name, rate in {"a": 0.01, "b": 0.02, "c": 0.03}.items():
        Path(f"{name}.yaml").write_text(json.dumps(["n=4", f"optimizer.lr={rate}"]))
    run_sweep("recipe=a.yaml", *SMALL, folder="r/1")
    run = run_sweep("recipe=b.yaml,c.yaml", *SMALL, folder="r/2")[1]
    assert list(compare("r", by="recipe", figure=False).members) == ["a.yaml", "b.yaml", "c.yaml"]
    varied = sweep.find_varied_overrides(Path("r/2"), run.status["overrides"])
    assert run_name(run.config, varied) == "DPSGD ring n4 optimizer.lr=0.03 seed0"


@pytest.mark.integration
def test_a_recipe_that_names_itself_keeps_that_name_in_compare(run_sweep):
    write("recipe/mine", f"{HEADER}recipe: Ours")
    Path("tuned.yaml").write_text(json.dumps(["recipe=dpsgd", "optimizer.lr=0.02"]))
    run_sweep("recipe=mine", "n=4", *SMALL, folder="r/1")
    run_sweep("recipe=tuned.yaml", "n=4", *SMALL, folder="r/2")
    assert set(compare("r", by="recipe", figure=False).members) == {"Ours", "dpsgd"}
    assert len(compare("r", where={"recipe": "dpsgd"}, figure=False).members) == 1


@pytest.mark.integration
def test_sweep_reports_an_interpolation_error_as_the_failure_reason(run_sweep, capsys):
    with pytest.raises(SystemExit):
        run_sweep(*SMALL, "n=4", 'rounds="${eval:256//${n}}"')
    assert "Unsupported interpolation type eval (config key: rounds)" in capsys.readouterr().out


@pytest.mark.integration
def test_a_sweep_warns_of_an_option_in_a_file_that_no_job_has(run_sweep, capsys):
    write("study/s", "n: 4\ncompressor: {ratio: 0.5}")
    with warnings.catch_warnings(action="default"):
        run_sweep("study=s", *SMALL)
    assert capsys.readouterr().out.count("warning: compressor.ratio is set in a config file") == 1


@pytest.mark.integration
def test_tuned_recipes_keep_the_primary_config_and_custom_groups(here):  # noqa: F811
    write("mine", "defaults: [train, _self_]\nworkers: 4\nn: ${workers}")
    write("experiment/a", "topology: star")
    write("experiment/b", "topology: complete")
    words = ["-m", "--config-dir", "conf", "--config-name", "mine", "+experiment=a,b", "over={workers: [3]}", *SMALL]
    assert tune.main([*words, "jobs=1", "out=t"]) == 0
    files = sorted(map(str, Path("t").glob("*.yaml")))
    here("-m", f"recipe={','.join(files)}", "track=off", "hydra.sweep.dir=s")
    here(f"recipe={files[0]}", "track=off", "hydra.run.dir=s/2")
    here("--config-path", "conf", "--config-name", "mine", *SMALL, "hydra.run.dir=s/3")
    ran = [(run.config["topology"]["_target_"], run.config["n"]) for run in sweep.read_jobs(Path("s"))]
    assert ran == [("graphs.star", 3), ("graphs.complete", 3), ("graphs.star", 3), ("graphs.ring", 4)]


def test_malformed_interpolation_is_reported_with_its_place_and_reason():
    reason = r"the interpolation in optimizer.lr cannot be parsed \(token recognition error"
    write("study/s", "optimizer:\n  lr: ${rates.b${batch}}")
    with pytest.raises(ValueError, match=f"^study/s.yaml cannot be read: {reason}"):
        config("study=s")
    for override in "optimizer.lr=${rates.b${batch}}", 'optimizer.lr="${rates.b${batch}}"':
        with pytest.raises(ValueError, match=f"^optimizer.lr=.*: {reason}"):
            make_config([override])
    write("study/t", "null: 3")
    with pytest.raises(ValueError, match="^study/t.yaml cannot be read: Incompatible key type"):
        config("study=t")
