"""The real torchvision and timm, which `make test-newest` installs. The other tests use stand-ins for them."""

import copy

import numpy as np
import pytest
import torch
from PIL import Image
from torch import nn

import gossip
import graphs
from experiments.config.options import make_config
from experiments.data.models import libraries, seeded
from experiments.data.models.factories import maker, source
from experiments.data.tasks.images import images
from experiments.runners import trainer
from experiments.runners.building import build
from tests.support.guides import read_protocol_file

torchvision = pytest.importorskip("torchvision")
optim = pytest.importorskip("timm.optim")

pytestmark = pytest.mark.integration


@pytest.fixture
def pictures(tmp_path):
    """A folder with a class of red and a class of blue images."""
    generator = np.random.default_rng(0)
    for name, channel in {"red": 0, "blue": 2}.items():
        (tmp_path / name).mkdir()
        for index in range(10):
            pixels = generator.integers(0, 100, (32, 32, 3), dtype=np.uint8)
            pixels[:, :, channel] += 150
            Image.fromarray(pixels).save(tmp_path / name / f"{index}.png")
    return tmp_path


def count_layers(model, kind):
    return sum(isinstance(module, kind) for module in model.modules())


@pytest.mark.parametrize(
    "model",
    [
        ["task/model=torchvision", "task.model.name=shufflenet_v2_x0_5", "task.model.norm=group"],
        ["task/model=timm", "task.model.name=test_resnet"],
        ["task/model=timm", "task.model.name=test_vit"],
    ],
    ids=["shufflenet", "resnet", "vit"],
)
def test_the_command_trains_a_model_on_a_folder_of_images(pictures, model):
    data = ["task=images", f"task.path={pictures}", "task.size=32", "partition=iid", "n=2", "batch=4"]
    config = make_config([*data, *model, "rounds=20", "optimizer=adam", "optimizer.lr=0.003"])
    rows = []
    trainer.train(config, build(config), rows.append)
    assert rows[-1]["eval/average/loss"] < rows[0]["eval/average/loss"] / 2


@pytest.mark.parametrize("name", ["torchvision:resnet18", "torchvision:vit_b_32", "timm:test_vit"])
@pytest.mark.parametrize("shape", [(3, 32, 32), (1024,)], ids=["colour", "flat grey"])
def test_model_adapts_to_image_shape_and_class_count(name, shape):
    model = maker(name, shape, 7)()
    assert model(torch.zeros(2, *shape)).shape == (2, 7)


@pytest.mark.parametrize("name", ["resnet18", "densenet121", "mnasnet0_5", "efficientnet_v2_s"])
def test_group_norm_replaces_every_batch_norm(name):
    original = torchvision.models.get_model(name)
    model = libraries.torchvision(name, (3, 32, 32), 7, norm="group")
    assert count_layers(model, nn.BatchNorm2d) == 0
    assert count_layers(model, nn.GroupNorm) == count_layers(original, nn.BatchNorm2d)
    assert model(torch.zeros(2, 3, 32, 32)).shape == (2, 7)


@pytest.mark.parametrize("name", ["squeezenet1_1", "swin_t"])
def test_group_norm_in_a_model_without_batch_norm_is_an_error_that_names_the_option(name):
    with pytest.raises(ValueError, match=f"norm=group.*{name} has no BatchNorm"):
        libraries.torchvision(name, (3, 32, 32), 7, norm="group")


@pytest.fixture
def transport(tmp_path):
    yield gossip.connect(0, 1, str(tmp_path / "store"))
    gossip.disconnect()


def train(model, optimizer):
    for inputs in torch.randn(8, 5, 4, generator=torch.Generator().manual_seed(0)):
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        optimizer.step()


@pytest.mark.parametrize("name", ["sgd", "adamw", "lamb", "lion", "rmsproptf", "lookahead_sgd"])
def test_single_wrapped_worker_matches_plain_timm_optimizer(transport, name):
    model = nn.Sequential(nn.Linear(4, 3), nn.Tanh(), nn.Linear(3, 2))
    plain = copy.deepcopy(model)
    train(plain, optim.create_optimizer_v2(plain, name, lr=0.02, weight_decay=0.01))

    def wrap(optimizer):
        return gossip.wrap(optimizer, gossip.DPSGD(), graphs.complete(1), model=model, transport=transport)

    optimizer = optim.create_optimizer_v2(model, name, lr=0.02, weight_decay=0.01)
    if name == "lookahead_sgd":
        with pytest.raises(TypeError, match="Lookahead is a shell around another optimizer"):
            wrap(optimizer)
        inner = optim.create_optimizer_v2(model, "sgd", lr=0.02, weight_decay=0.01)
        train(model, optim.Lookahead(wrap(inner)))
    else:
        train(model, wrap(optimizer))
    torch.testing.assert_close(model.state_dict(), plain.state_dict())


@pytest.mark.parametrize("name", ["erase", "jitter"])
@pytest.mark.parametrize("version", ["torchvision.transforms", "torchvision.transforms.v2"])
@pytest.mark.filterwarnings("ignore:The transform `ToTensor")
def test_the_manuals_transforms_give_the_images_of_a_plain_loop(pictures, name, version):
    file = pictures / "mine.py"
    file.write_text(
        read_protocol_file("paper_transforms.py").replace("from torchvision import transforms", f"import {version}")
    )
    size = 32 if name == "erase" else 64
    plain, task = (images(pictures, size, n=2, batch=4, transform=each) for each in (None, f"{file}:{name}"))
    worker, functional = torch.tensor([1]), torchvision.transforms.functional
    inputs = [functional.to_pil_image(x.mul(255).round().byte()) for x in plain.batch(worker, 3)[0][0]]
    wanted = seeded(int(gossip.rng.key(0, "augment", worker, 3)), list, map(getattr(source(file), name), inputs))
    tested = plain.tested(0, 4)[0]
    if name == "erase":
        tested = 2 * tested - 1
    else:
        wanted = list(map(functional.to_tensor, wanted))
    torch.testing.assert_close(task.batch(worker, 3)[0][0], torch.stack(wanted))
    torch.testing.assert_close(task.tested(0, 4)[0], tested)
