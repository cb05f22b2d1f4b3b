"""Makes a view of a W&B project with the panels of a comparison: `compare wandb:ENTITY/PROJECT … workspace=NAME`."""

import warnings
from collections.abc import Iterable
from typing import Any

from experiments.comparison.selection.wandb_runs import PREFIX
from experiments.record.evaluation.keys import format_title

NEEDS = "Install it with: pip install wandb-workspaces"


def build(address: str, name: str, pairs: Iterable[tuple[str, str]]) -> Any:
    """Build an unsaved `wandb_workspaces.workspaces.Workspace`, with a section for each x that has a panel for each y.

    Curves are the mean ± standard error over the runs of a setting, which share a group (`experiments.record.tracking.group`).

    Args:
        address: wandb:ENTITY/PROJECT.
        name: the name of the view.
        pairs: the (x, y) of the panels.

    Raises ValueError if the address is not a W&B project, or if `wandb-workspaces` is not installed.
    """
    entity, _, project = address.removeprefix(PREFIX).strip("/").partition("/")
    if not address.startswith(PREFIX) or not project or "/" in project:
        raise ValueError(f"workspace={name} needs a W&B project of the form wandb:ENTITY/PROJECT, got {address!r}")
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # it warns of its own deprecated parts
            import wandb_workspaces.reports.v2 as reports  # pyrefly: ignore
            import wandb_workspaces.workspaces as workspaces  # pyrefly: ignore
    except ImportError:
        raise ValueError(
            f"Cannot create workspace={name}, because wandb-workspaces is not installed. {NEEDS}"
        ) from None
    sections: dict[str, list[Any]] = {}
    for x, y in pairs:
        options = {"groupby": "Group", "groupby_aggfunc": "mean", "groupby_rangefunc": "stderr"}
        panel = reports.LinePlot(
            title=format_title(y), x=x, y=[y], title_x=format_title(x), title_y=format_title(y), **options
        )
        sections.setdefault(x, []).append(panel)
    parts = [workspaces.Section(name=f"over {format_title(x)}", panels=p, is_open=True) for x, p in sections.items()]
    return workspaces.Workspace(entity=entity, project=project, name=name, sections=parts)


def save(workspace: Any) -> str:
    """Save a workspace on the W&B server, and return its URL. Raises ValueError if that fails."""
    try:
        return workspace.save().url
    except Exception as error:  # W&B's own errors have no common type
        reason = (str(error).splitlines() or [type(error).__name__])[0]
        raise ValueError(
            f"Cannot save the workspace to W&B ({reason}). It needs an account with write access to "
            f"{workspace.entity}/{workspace.project}. Run `wandb login`."
        ) from None
