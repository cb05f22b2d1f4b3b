"""Text classification with fixed-length padding, so that an accelerator computes all workers' batches in one pass.

On a GPU, `task=hf` pads every training batch to the length of the longest training text. This works for causal models, BERT,
RoBERTa, XLM-RoBERTa, CamemBERT, DistilBERT, ALBERT and ELECTRA.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

from experiments.data.models.serialization import is_peft_model
from experiments.data.supervised.task import Supervised

# These models of transformers only add the mask to their attention scores. Others also derive positions or windows from it.
TAKE_4D_MASKS = {"albert", "bert", "camembert", "distilbert", "electra", "roberta", "xlm-roberta"}
MASKED_SCORE = -1e4  # softmax gives it the weight 0, and float16 can hold it


class Padding(NamedTuple):
    """Pads all batches to one length and replaces their 2-D attention mask, so that a transformers model runs under vmap.

    Transformers branches on the values of a 2-D mask, which vmap cannot do.
    A causal model needs no mask, because no token attends to the padding on its right. Other models get a 4-D mask.
    The length is the same in every step, so that a worker's dropout masks do not depend on which workers share its process.

    >>> inputs = {"input_ids": torch.tensor([[0, 7]]), "attention_mask": torch.tensor([[0, 1]])}
    >>> Padding(length=3, token=0, is_causal=True).apply(inputs)
    {'input_ids': tensor([[7, 0, 0]])}
    """

    length: int
    token: int
    is_causal: bool

    def apply(self, inputs: dict[str, Tensor]) -> dict[str, Tensor]:
        """Pad a tokenized batch to `length`, and drop its attention mask or make it 4-D. The labels are unchanged."""
        padded = dict(inputs)
        mask = inputs["attention_mask"]
        tokens_first = mask.argsort(dim=1, descending=True, stable=True)
        for name in inputs.keys() - {"labels"}:
            values = inputs[name].gather(1, tokens_first) if self.is_causal else inputs[name]
            filler = self.token if name == "input_ids" else 0
            padded[name] = functional.pad(values, (0, self.length - mask.shape[1]), value=filler)
        if self.is_causal:
            del padded["attention_mask"]
        else:
            padded["attention_mask"] = torch.where(padded["attention_mask"] > 0, 0.0, MASKED_SCORE)[:, None, None]
        return padded


class TextClassification(Supervised):
    """A task whose batches come from a tokenizer. If `padding` is set, it is applied to the training batches."""

    padding: Padding | None = None

    @property
    def _pad(self) -> Callable[[Any], Any] | None:  # pyrefly: ignore[bad-override]
        return None if self.padding is None else self.padding.apply


def choose_padding(model: nn.Module, tokenizer: Any, data: Any, columns: Sequence[str], context: int) -> Padding | None:
    """Return the `Padding` for a model and its training set, or None if the model needs its 2-D attention mask."""
    base: Any = model
    if is_peft_model(base) and not base.active_peft_config.is_prompt_learning:
        base = base.get_base_model()
    is_from_library = type(base).__module__.startswith("transformers.")  # other code may use the mask in any way
    if not is_from_library or "attention_mask" not in tokenizer.model_input_names:
        return None
    config = base.config
    is_causal = _is_causal(model, config)
    takes_4d_mask = config.model_type in TAKE_4D_MASKS and config._attn_implementation in ("eager", "sdpa")
    if not is_causal and not takes_4d_mask:
        return None
    return Padding(_find_longest(tokenizer, data, columns, context), tokenizer.pad_token_id, is_causal)


def _is_causal(model: nn.Module, config: Any) -> bool:
    if getattr(config, "is_encoder_decoder", False) or not getattr(config, "is_causal", True):
        return False
    flags = [module.is_causal for module in model.modules() if hasattr(module, "is_causal")]
    return bool(flags) and all(flags)


def _find_longest(tokenizer: Any, data: Any, columns: Sequence[str], context: int) -> int:
    """Return the number of tokens in the longest sample, capped at `context`."""
    longest = 0
    for block in data.iter(1000):
        texts = ([text or "" for text in block[column]] for column in columns)
        encoded = tokenizer(*texts, truncation=True, max_length=context)["input_ids"]
        longest = max(longest, *map(len, encoded))
        if longest >= context:
            break
    return longest
