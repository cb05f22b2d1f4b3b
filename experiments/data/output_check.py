"""Compares the outputs of an exported model of transformers with those of the trained model."""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from gossip.oracle.calls import logits


class OutputCheck:
    """The outputs of a model for one random input. The model may be changed afterwards.

    Args:
        like: a model of transformers that takes the same inputs.
        tolerance: the largest difference that passes, as a share of the largest output, or of 1 if that is more.
        image_size: the height and width of the run's images, if they are known.
    """

    def __init__(
        self, trained: nn.Module, like: Any, tolerance: float, image_size: Sequence[int] | None = None
    ) -> None:
        self._name = like.main_input_name
        self._inputs = _draw_inputs(like, image_size)
        self._decoder_inputs = None
        if getattr(like.config, "is_encoder_decoder", False):
            is_text = not self._inputs.is_floating_point()
            self._decoder_inputs = self._inputs if is_text else torch.zeros(1, 2, dtype=torch.int64)
        self._expected = self._run(trained)
        self._tolerance = tolerance * max(1.0, float(self._expected.nan_to_num(0.0, 0.0, 0.0).abs().max()))

    def passes(self, loaded: Any, tokenizer: Any = None) -> bool:
        """Whether a model has the same outputs. One that generates text gets all that its tokenizer returns."""
        further = {}
        if tokenizer is not None and not self._inputs.is_floating_point() and loaded.can_generate():
            constants = {"attention_mask": 1, "token_type_ids": 0}  # for a single text without padding
            returned = constants.keys() & tokenizer("a").keys()
            further = {key: torch.full_like(self._inputs, constants[key]) for key in returned}
        found = self._run(loaded, **further)
        if found.shape != self._expected.shape:
            return False
        return torch.allclose(found, self._expected, 0.0, self._tolerance, equal_nan=True)

    @torch.no_grad()
    def _run(self, model: nn.Module, **keywords: Any) -> Tensor:
        if self._decoder_inputs is not None:
            keywords["decoder_input_ids"] = self._decoder_inputs
        if self._inputs.is_floating_point():
            # The image goes by keyword, because a hook would reshape a positional one to the task's size.
            keywords[self._name] = self._inputs.to(next(model.parameters()).dtype)
            outputs = model.eval()(**keywords)
        else:
            outputs = model.eval()(self._inputs, **keywords)
        scores = logits(outputs)
        return (scores if isinstance(scores, Tensor) else scores[0]).double()


def _draw_inputs(model: Any, image_size: Sequence[int] | None) -> Tensor:
    generator, config = torch.Generator().manual_seed(0), model.config
    if model.main_input_name == "pixel_values":
        size = image_size or getattr(config, "image_size", 64)
        shape = (1, getattr(config, "num_channels", 3), *([size, size] if isinstance(size, int) else size))
        return torch.randn(shape, generator=generator)
    if model.main_input_name == "input_values":  # a waveform
        return torch.randn(1, 4000, generator=generator)
    if model.main_input_name == "input_features" and hasattr(config, "num_mel_bins"):  # Whisper takes one length only
        return torch.randn(1, config.num_mel_bins, 2 * config.max_source_positions, generator=generator)
    length = min(8, getattr(config, "max_position_embeddings", None) or 8)
    length = length if length > 0 else 8
    vocabulary = len(model.get_input_embeddings().weight)
    tokens = torch.randint(vocabulary, (1, length), generator=generator)
    end = getattr(config, "eos_token_id", None)
    if isinstance(end, int) and 0 <= end < vocabulary:
        tokens[0, -1] = end  # the classifiers of T5 and BART read their output there
    return tokens
